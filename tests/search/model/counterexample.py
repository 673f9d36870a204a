"""The steps to a violation, as a scenario file that whole engines replay.

The model is a little freer than an engine: it may ask for decisions at any time. If an engine cannot follow, the file
says so and ends.
"""

from collections.abc import Iterator, Sequence

from epaxos.messages import KINDS
from epaxos.protocols.epaxos.kinds import members
from epaxos.testing import events
from epaxos.testing.byhand import LETTERS
from epaxos.testing.scenarios.writing import write_scenario
from tests.search.model.invariants import Broken
from tests.search.model.site import Crash, Deliver, Fire, Move, Recover, Resend, Submit, Sync


def scenario(n: int, way: Sequence[Move], broken: Broken, *, slow_disk: bool = False, where: str) -> str:
    """Return the file. `where` says how to find the violation again."""
    steps = list(_events_of(n, way, slow_disk))
    return write_scenario(n, steps, story=f"{broken}\nFound by: {where}")


def _events_of(n: int, way: Sequence[Move], slow_disk: bool) -> Iterator[events.Event]:
    """Yield the moves as events."""
    if slow_disk:
        yield from map(events.HoldDisk, range(n))
    for number, (me, move) in enumerate(way):
        match move:
            case Submit(batch, (kind, oq, _)):
                sites = ",".join(LETTERS[member] for member in members(oq))
                if oq:
                    yield events.Line(f"plan {LETTERS[me]} {KINDS[kind]} {sites} 1us" if kind else f"core {sites}")
                yield events.Submit(me, number, batch.packed)
            case Deliver(source, message):
                yield events.Deliver(source, me, message)
            case Fire(timer):
                yield events.Wake(me, timer)
            case Recover(id_, early):
                yield events.Act("recover-early" if early else "recover", me, id_)
            case Sync():
                yield events.Sync(me)
            case Crash(keep):
                yield events.Crash(me, keep)
                yield events.Restart(me)
            case Resend():
                pass  # a scenario loses nothing without a drop
