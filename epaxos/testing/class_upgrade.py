"""Checks whether a changed replicated class can take over from its predecessor, without a cluster.

The new class takes over from a snapshot of the old one, and runs none of its calls. Each replica migrates by itself.
"""

from collections.abc import Callable
from itertools import pairwise
from random import Random
from typing import Any, Final

import cbor2

from epaxos.errors import MachineError
from epaxos.objects.outcomes import error_of
from epaxos.objects.replicated import Replicated
from epaxos.objects.schema import schema_of
from epaxos.objects.values import Codec, UnknownType
from epaxos.testing.checkers.objects import Recorded, SortingMachine, record
from epaxos.testing.machines import COUNT, MachineFault

_POINTS: Final = 10
"""The number of steps in which the point of the change moves from the start of the log to its end."""


def check_upgrade[T: Replicated](
    old: Callable[[], T],
    new: Callable[[], Replicated],
    calls: Callable[[T, Random], object],
    *,
    seed: int = 0,
    count: int = COUNT,
) -> None:
    """Try whether the class `new` loads the snapshots of `old`, and finds the same meaning in them.

    `calls` is as for `check_replicated`, and calls the methods of `old`. Wherever `new` takes over, it must come to one
    state, and the methods that read in both classes must give equal results. Raises MachineFault.
    """
    recorded, schema, before = record(old, calls, seed, count), schema_of(new), SortingMachine(old)
    if before.machine_name != (name := SortingMachine(new).machine_name):
        text = f"a data directory of {before.machine_name} is refused by {name}"
        raise MachineFault("upgrade", f"{text}: give the new class `machine_name = {before.machine_name!r}`")
    reading = {name for name, method in schema.methods.items() if not method.writes}
    for start, end in pairwise(sorted({len(recorded) * step // _POINTS for step in range(_POINTS + 1)})):
        for call in recorded[start:end]:
            before.apply(call.command)
        snapshot, where = list(before.save()), f"from a snapshot after {end} calls"
        after, again = SortingMachine(new), SortingMachine(new)
        try:
            after.load(snapshot)
            again.load(snapshot)
            differing = {name for name, _ in after.stored.digests().items() ^ again.stored.digests().items()}
            for call in recorded[start:end]:
                if not call.writes and call.method in reading:
                    _compare(schema.codec, call, before.apply(call.command), after.apply(call.command), where)
        except (MachineError, UnknownType, TypeError) as error:
            raise MachineFault("upgrade", f"the new class cannot start {where}: {error}") from error
        if differing:
            text = f"two starts of the new class {where} differ in `{min(differing)}`, so replicas would diverge"
            raise MachineFault("upgrade", f"{text}. A migration must depend on nothing but the snapshot")


def _compare(codec: Codec, call: Recorded, reply: bytes, other: bytes, where: str) -> None:
    expected, found = _outcome(codec, reply), _outcome(codec, other)
    if codec.digest(expected) != codec.digest(found):
        text = f"{call.text} is answered {expected!r:.200} by the old class, and {found!r:.200} by the new one {where}"
        raise MachineFault("upgrade", text)


def _outcome(codec: Codec, reply: bytes) -> Any:
    """Return the result in a reply, or the kind of its exception. The text of an exception may change."""
    (outcome,) = cbor2.loads(reply)
    error = error_of(codec, outcome)
    return codec.restore(outcome) if error is None else f"an exception {outcome.value[0][0][1]}"
