"""A change of the members, the protocol or the local reads, as an operator asks for it.

The command line and `Replica` build a `ChangeRequest`, `EPAXOS CHANGE` sends it as arguments, and `steps.py` carries it
out. This module only parses and validates; it reads no state of the cluster.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from epaxos.errors import ConfigError
from epaxos.node.config import nearest
from epaxos.node.membership.lease_change import VERBS, LeaseChange
from epaxos.protocols.registry import installed
from epaxos.quorums import MAX_REPLICAS, commit_options

TIMEOUT_S: Final = 3600.0
"""How long a change waits for its learners and their promotion by default."""
UNDECIDED: Final = "Keep all replicas running: the change may still happen. `epaxos members --settle` decides it"
"""The advice that ends the error message when the outcome of a change is unknown."""


class ChangeRequest(NamedTuple):
    """The changes that one Stop makes. An empty request changes nothing, but settles a change of unknown outcome."""

    add: tuple[str, ...] = ()
    """The names of the learners to promote. A name that is also in `remove` replaces that voter's disk."""
    remove: tuple[str, ...] = ()
    """The names of the voters to remove."""
    protocol: str | None = None
    """The protocol to switch to, or None to keep the present one."""
    quorum: int | None = None
    """The commit quorum of that protocol, if it lets the operator choose. None means a majority."""
    leases: LeaseChange | None = None
    """The change of the lease table, or None to keep it."""

    def __str__(self) -> str:
        args = self._replace(leases=None).args()
        parts = [*map(" ".join, zip(args[::2], args[1::2], strict=True))]
        return ", ".join(parts if self.leases is None else [*parts, str(self.leases)]) or "settle"

    def args(self) -> list[str]:
        """Return the change as arguments of `EPAXOS CHANGE`."""
        pairs = [*(("remove", name) for name in self.remove), *(("add", name) for name in self.add)]
        pairs += [(verb, str(each)) for verb, each in (("protocol", self.protocol), ("quorum", self.quorum)) if each]
        pairs += () if self.leases is None else self.leases.pairs()
        return [word for pair in pairs for word in pair]

    @classmethod
    def parse(cls, args: Sequence[str]) -> ChangeRequest:
        """Parse the arguments of `EPAXOS CHANGE`. Raises ConfigError."""
        found: dict[str, tuple[str, ...]] = dict.fromkeys(("add", "remove", "protocol", "quorum", *VERBS), ())
        if len(args) % 2 or not all(word.lower() in found for word in args[::2]):
            raise ConfigError(
                "a change consists of ADD name, REMOVE name, PROTOCOL name and QUORUM size, "
                "or of LEASE prefix, UNLEASE prefix, HOLDER name and LEASE-MS length"
            )
        for verb, name in zip(args[::2], args[1::2], strict=True):
            found[verb.lower()] += (name,)
        protocol, size = ((None, *found[verb])[-1] for verb in ("protocol", "quorum"))
        leases = LeaseChange.parse(found)
        if leases is not None and (found["add"] or found["remove"] or protocol or size):
            raise ConfigError("change the local reads apart from the members and the protocol")
        try:
            return cls(found["add"], found["remove"], protocol, None if size is None else int(size), leases)
        except ValueError:
            raise ConfigError(f"a commit quorum is a number, not {size!r:.40}") from None

    def check(self, voters: Sequence[str]) -> None:
        """Raise ConfigError unless the change fits a cluster with these voters."""
        if self.protocol is not None and self.protocol not in installed():
            raise ConfigError(f"no protocol {self.protocol!r} is installed{nearest(str(self.protocol), installed())}")
        for names in (self.add, self.remove):
            if not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
                raise ConfigError(f"name each replica once, not {', '.join(map(repr, names))}")
        for name in self.remove:
            if name not in voters:
                raise ConfigError(f"{name} is no voter{nearest(name, voters)}")
        for name in self.add:
            if name in voters and name not in self.remove:
                raise ConfigError(f"{name} is a voter already. To give it a new disk: `epaxos members replace {name}`")
        n = len(voters) + len(self.add) - len(self.remove)
        if not 1 <= n <= MAX_REPLICAS:
            raise ConfigError(f"a cluster has 1 to {MAX_REPLICAS} voters, and this change would leave {n}")
        self.options(n)

    def options(self, n: int) -> bytes | None:
        """Return the protocol's options for `n` voters, or None if the change sets none. Raises ConfigError."""
        flexible, sizes = [name for name, spec in installed().items() if spec.is_flexible], commit_options(n)
        if self.quorum is None:
            return b"" if self.protocol in flexible else None
        if self.protocol not in flexible:
            raise ConfigError(f"a commit quorum can be chosen only with {' or '.join(flexible)}")
        if not isinstance(self.quorum, int) or self.quorum not in sizes:
            allowed = " or ".join(map(str, sorted(sizes)))
            raise ConfigError(f"the commit quorum of {n} voters is {allowed}, not {self.quorum!r}")
        return sizes[self.quorum]
