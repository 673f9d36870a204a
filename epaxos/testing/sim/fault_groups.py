"""Names for groups of faults, so that a protocol can be tested before it is whole."""

from collections.abc import Iterable
from typing import Final

from epaxos.errors import ConfigError
from epaxos.testing.sim import faults

GROUPS: Final[dict[str, tuple[str, ...]]] = {
    "all": (*faults.KINDS, faults.RESTARTS),
    faults.RESTARTS: (
        *(faults.CRASH, faults.BLACKOUT, faults.AMBUSH, faults.INTERRUPT, faults.RELAPSE, faults.STUTTER),
        *(faults.BETRAYAL, faults.FULL_DISK, faults.OLD_DISK, faults.HOT_KEY, faults.UNCONFIRMED, faults.AMNESIA),
        *(faults.LARGE_STATE, faults.DAMAGE, faults.RESTARTS),
    ),
    "failover": (faults.FREEZE, faults.HUNG_DISK, faults.LARGE_STATE, faults.DAMAGE, faults.MEMBERS, faults.PROTOCOL),
}
"""`failover` has the faults that may last until the others have served without one replica."""


def kinds_of(names: Iterable[str]) -> tuple[str, ...]:
    """Return the kinds of fault that these kinds and groups stand for. Raises ConfigError for an unknown name."""
    kinds = tuple(dict.fromkeys(kind for name in names for kind in GROUPS.get(name, (name,))))
    if unknown := [kind for kind in kinds if kind not in GROUPS["all"]]:
        raise ConfigError(f"no kind of fault {', '.join(unknown)}; there are {', '.join([*GROUPS, *faults.KINDS])}")
    return kinds


def names_of(kinds: Iterable[str]) -> list[str]:
    """Return the fewest names for `kinds_of` that stand for these kinds."""
    left = dict.fromkeys(kinds)
    groups = [name for name, members in GROUPS.items() if left.keys() >= {*members}]
    groups = ["all"] if "all" in groups else groups
    return [*groups, *(kind for kind in left if kind not in kinds_of(groups))]
