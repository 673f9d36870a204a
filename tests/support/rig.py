"""One engine around a protocol that does what the test says."""

from collections.abc import Iterable, Mapping, Sequence

from epaxos.command import Batch, Entry, Payload
from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.submission import Limits, Synced
from epaxos.engine.turn import Turn
from epaxos.ids import BatchNumber, Frontier, InstanceId
from epaxos.machines.interface import BatchMachine, Database
from epaxos.packing import pack_commands
from epaxos.protocols.execution.total import TotalExecutor
from epaxos.protocols.interface import (
    Credit,
    Effect,
    Event,
    Now,
    Order,
    Protocol,
    Start,
)
from epaxos.storage.memory import MemoryDisk


class Kept(Database):
    """Remembers the commits."""

    def __init__(self, groups: int = 0) -> None:
        self.commits = [groups]

    def committed(self) -> int:
        return self.commits[-1]

    def commit(self, groups: int) -> None:
        self.commits.append(groups)


SECRET = bytes(16)


class Puppet(Protocol):
    """Records its events; answers with what was put into `answers` for that type of event."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.answers: dict[type, list[Effect]] = {Start: [Credit(n=100)]}
        self.decisions: dict[InstanceId, tuple[Payload, Order]] = {}

    def step(self, now: Now, event: Event) -> list[Effect]:
        self.events.append(event)
        return self.answers.pop(type(event), [])

    def recall(self, id_: InstanceId) -> tuple[Payload, Order] | None:
        return self.decisions.get(id_)

    def memory(self, low_watermark: Order, executed: Frontier) -> bytes:
        return b""

    def status(self) -> Mapping[str, object]:
        return {"events": len(self.events)}

    def digest(self) -> bytes:
        return repr(self.events).encode()

    def of(self, kind: type) -> list[Event]:
        return [event for event in self.events if isinstance(event, kind)]


class Echo(BatchMachine):
    """Replies to each command with its payload, and remembers them."""

    def __init__(self) -> None:
        self.applied: list[Batch] = []

    def apply_batch(self, batch: Batch, spans: Sequence[int]) -> list[bytes]:
        if b"poison" in batch.data:
            raise ZeroDivisionError("poison")
        self.applied.append(batch)
        return [b"%d" % span for span in spans]

    def save(self) -> Iterable[bytes]:
        return [batch.data for batch in self.applied]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.applied = [Batch(chunk) for chunk in chunks]


class Rig:
    """An engine on a memory disk with a puppet for a protocol."""

    def __init__(
        self,
        puppet: Puppet | None = None,
        disk: MemoryDisk | None = None,
        database: Database | None = None,
        machine: Echo | None = None,
        **limits: int,
    ) -> None:
        self.puppet = puppet or Puppet()
        self.disk = disk or MemoryDisk()
        self.machine = machine or Echo()
        self.now_us = 0
        self.engine = Engine(
            me=0,
            founding=Configuration.founding("puppet", "ABC"),
            incarnation=1,
            build=lambda *_: (self.puppet, TotalExecutor(1)),
            machine=self.machine,
            database=database,
            log=self.disk,
            limits=Limits(**{"lazy_us": 5_000, **limits}),
            linked=(1, 2),
        )

    def turn(self, *inputs: object, at_us: int | None = None) -> Turn:
        self.now_us = self.now_us if at_us is None else at_us
        out = self.engine.turn(Now(self.now_us, self.now_us), inputs)  # type: ignore[arg-type]  # tests pass any input
        if out.write is not None:
            self.disk.write(out.write)
        return out

    def synced(self) -> Turn:
        return self.turn(Synced(self.disk.sync()))

    def does(self, event: type, *effects: Effect) -> None:
        self.puppet.answers[event] = list(effects)


def id_(slot: int) -> InstanceId:
    return InstanceId(0, slot, 0)


def run(key: bytes = b"k", payload: bytes = b"p", flags: int = 0) -> bytes:
    return pack_commands(SECRET, [(Entry(0, flags, key, payload),)])


def batch(number: int, payload: bytes = b"p") -> Batch:
    return Batch.of(BatchNumber(9, 1, number), run(payload=payload))
