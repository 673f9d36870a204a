"""Histories of real clients: what they asked, what they got and when, and whether that is consistent.

    history, load = History(), Load(Random(7), readers=3)
    await history.call("client 1 at CA", load.next(), kv.execute)  # by any number of clients at once, again and again
    for action in load.survey():
        await history.call("reader at CA", action, kv.execute)     # at each replica, at the end
    judgement = history.judge()
    assert judgement.sound, history.explain(judgement)

The recorder does not know connections: `execute` is `epaxos.Client.execute` or any function that sends the words of a
command and returns the reply. The load makes histories that can be judged: its values are unique, and it replaces a key
before its history becomes too long.
"""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Final, NamedTuple

from epaxos.client import ResponseError
from epaxos.errors import Rejected, Unknown
from epaxos.testing.checkers.keyed import Judgement, Observed, judge
from epaxos.testing.checkers.kv_model import bulk
from epaxos.testing.checkers.linearizability import Operation
from epaxos.testing.checkers.lists import judge_lists
from epaxos.testing.checkers.record import Outcome, Part
from epaxos.testing.sim.random_streams import chance, pick

KEY_OPERATIONS_MAX: Final = 200
"""The most operations on one key. A longer history may take too long to judge."""
KEY_INCREMENTS_MAX: Final = 60
"""The most increments of one counter. They are different powers of two, so its value tells which of them it counted."""
OPERATIONS_MAX: Final = 2_000_000
"""The most commands of one history, which is kept in memory."""

Reply = bytes | int | None | list["Reply"]
Execute = Callable[..., Awaitable[Reply]]
"""Sends the words of one command (bytes) and returns the reply.

It raises Rejected or ResponseError if the command was certainly not applied. Any other exception leaves the outcome
unknown.
"""


class Action(NamedTuple):
    """A command in the words of Redis, and what it does to each of its keys."""

    words: tuple[bytes, ...]
    parts: tuple[Part, ...]
    pure: bool
    """True if it only reads."""

    @property
    def verb(self) -> str:
        """The name of the command in small letters."""
        return self.words[0].decode().lower()


@dataclass(slots=True, eq=False)
class Entry:
    """One command of one client, with its outcome. Times are nanoseconds of the monotonic clock, and no two
    are equal."""

    client: str
    action: Action
    invoked_ns: int
    returned_ns: int | None = None
    """None while the command is in flight. For an unknown outcome, the time at which the client stopped waiting."""
    outcome: Outcome = Outcome.OPEN
    reply: Reply = None

    def done(self, reply: Reply) -> None:
        """Record the reply."""
        self.outcome, self.reply = Outcome.DONE, reply

    def rejected(self) -> None:
        """Record that the command was certainly not applied."""
        self.outcome = Outcome.REJECTED


class History:
    """The commands of all clients of one process, in the order in which they were issued.

    `clock_ns` never runs backwards. The clients are tasks of one thread, so nothing here is locked.
    """

    def __init__(self, clock_ns: Callable[[], int] = time.monotonic_ns) -> None:
        self.entries: list[Entry] = []
        self._clock_ns = clock_ns
        self._last_ns = 0

    @contextmanager
    def recording(self, client: str, action: Action) -> Iterator[Entry]:
        """Record one command. The block sends it and calls `entry.done(reply)` or `entry.rejected()`.

        Without either call, or after an exception other than Rejected and ResponseError, the outcome is unknown. The
        exception is passed on. Raises ValueError if the history is full.
        """
        if len(self.entries) == OPERATIONS_MAX:
            raise ValueError(f"a history holds {OPERATIONS_MAX} operations")
        entry = Entry(client, action, self._tick())
        self.entries.append(entry)
        try:
            yield entry
        except Rejected, ResponseError:
            entry.rejected()
            raise
        except BaseException:
            entry.outcome = Outcome.UNKNOWN  # also if the block has recorded an outcome
            raise
        finally:
            if entry.outcome is Outcome.OPEN:
                entry.outcome = Outcome.UNKNOWN
            entry.returned_ns = self._tick()

    async def call(self, client: str, action: Action, execute: Execute) -> Outcome:
        """Send one command and record its outcome.

        Errors that are answers (Rejected, ResponseError, Unknown) are in the outcome. Any other error of `execute`,
        such as a lost connection, is recorded as unknown and raised.
        """
        try:
            with self.recording(client, action) as entry:
                entry.done(await execute(*action.words))
        except Rejected, ResponseError, Unknown:
            pass
        return entry.outcome

    def counts(self) -> dict[Outcome, int]:
        """Return the number of commands with each outcome."""
        return {outcome: sum(entry.outcome is outcome for entry in self.entries) for outcome in Outcome}

    def observed(self) -> Iterator[Observed]:
        """Yield the history for checkers, without the commands that were certainly not applied."""
        for entry in self.entries:
            if entry.outcome is not Outcome.REJECTED:
                done = entry.outcome is Outcome.DONE
                results = _results(entry.action, entry.reply) if done else [None] * len(entry.action.parts)
                returned = entry.returned_ns if done else None
                yield Observed(
                    self._name(entry), entry.invoked_ns, returned, entry.action.parts, results, entry.action.pure
                )

    def judge(self) -> Judgement:
        """Judge whether each key is linearizable, and all lists together strictly serializable."""
        observed = list(self.observed())
        return replace(judge(observed), anomaly=judge_lists(observed))

    def explain(self, judgement: Judgement, last: int = 12) -> str:
        """Return a text for people: the last operations on each broken key, up to the first impossible result."""
        clients = {entry.invoked_ns: entry.client for entry in self.entries}
        paragraphs = []
        for key, operations in judgement.broken.items():
            lines = [f"the history of {key.decode(errors='replace')} is not linearizable; its last operations:"]
            zero_ns = min(op.invoked for op in operations)
            lines += [_line(op, clients[op.invoked], zero_ns) for op in operations[-last:]]
            paragraphs.append("\n".join(lines))
        if judgement.anomaly is not None:
            paragraphs.append(f"{judgement.anomaly.kind}: {judgement.anomaly.text}")
        return "\n".join(paragraphs) or f"{judgement.keys} keys are linearizable"

    def _name(self, entry: Entry) -> str:
        since_ms = (entry.invoked_ns - self.entries[0].invoked_ns) / 1e6
        return f"{entry.action.verb} of {entry.client} at {since_ms:.3f} ms"

    def _tick(self) -> int:
        self._last_ns = max(self._last_ns + 1, self._clock_ns())
        return self._last_ns


def _line(op: Operation, client: str, zero_ns: int) -> str:
    assert isinstance(op.action, Part)
    until = "unknown" if op.returned is None else f"{(op.returned - zero_ns) / 1e6:.3f}"
    argument = "" if op.action.argument is None else f" {op.action.argument!r}"
    came = "" if op.result is None else f" -> {op.result!r}"
    return f"  {(op.invoked - zero_ns) / 1e6:.3f} .. {until} ms  {client}: {op.action.verb}{argument}{came}"


def _results(action: Action, reply: Reply) -> list[bytes | None]:
    """Return what the reply says of each part, in the form of the model."""
    if action.verb == "mget":
        if not isinstance(reply, list) or len(reply) != len(action.parts):
            return [b"no answer: %r" % (reply,)] * len(action.parts)  # equal to no reply of the model
        return [_wire(action.verb, each) for each in reply]
    return [_wire(action.verb, reply)] * len(action.parts)


def _wire(verb: str, reply: Reply) -> bytes:
    if verb in ("set", "mset") and reply == b"OK":
        return b"+OK\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    return bulk(reply) if reply is None or isinstance(reply, bytes) else b"no answer: %r" % (reply,)


# ------------------------------------------------------------------------------------------------------------ a load


class Load:
    """Makes commands on a few shared keys: SET of unique values, GET, APPEND, INCRBY, and commands on several keys
    (MSET, MGET).

    `readers` is how often `survey` will be carried out; that many operations of each key are reserved for it. Several
    loads on one cluster each need their own `prefix`.
    """

    def __init__(self, rng: Random, *, readers: int, keys: int = 3, prefix: str = "") -> None:
        self._rng = rng
        self._most = KEY_OPERATIONS_MAX - readers
        if self._most < 1:
            raise ValueError(f"{readers} readers leave no operations for the load: a key has {KEY_OPERATIONS_MAX}")
        self._prefix = prefix.encode()
        self._values = 0
        self._generation: dict[str, int] = {}
        self._used: dict[bytes, int] = {}
        self._increments: dict[bytes, int] = {}
        self._registers = [f"r{i}" for i in range(keys)]
        self._counters = [f"c{i}" for i in range(keys)]
        self._lists = [f"l{i}" for i in range(keys)]

    def next(self) -> Action:
        """Return one more command."""
        verb = pick(self._rng, ("set", "set", "get", "get", "get", "append", "incrby", "mset", "mget"))
        if verb == "set":
            key, value = self._key(pick(self._rng, self._registers)), self._value()
            return Action((b"SET", key, value), (Part(key, "set", value),), pure=False)
        if verb == "append":
            key, value = self._key(pick(self._rng, self._lists)), self._value()
            return Action((b"APPEND", key, value), (Part(key, "append", value),), pure=False)
        if verb == "incrby":
            return self._incrby()
        if verb == "mset":
            pairs = [(self._key(name), self._value()) for name in self._some(self._registers)]
            words = [word for pair in pairs for word in pair]
            return Action((b"MSET", *words), tuple(Part(key, "set", value) for key, value in pairs), pure=False)
        names = [*self._registers, *self._counters, *self._lists]
        if verb == "mget":
            # reads of several lists tell most about the order of all commands
            return read([self._key(name) for name in self._some(self._lists if chance(self._rng, 0.5) else names)])
        return read([self._key(pick(self._rng, names))])

    def survey(self) -> list[Action]:
        """Return one read of every key that was used. No client should write them any more."""
        return [read([key]) for key in self._used]

    def _some(self, names: Sequence[str]) -> list[str]:
        return list(dict.fromkeys(pick(self._rng, names) for _ in range(3 if chance(self._rng, 0.3) else 2)))

    def _incrby(self) -> Action:
        key = self._key(pick(self._rng, self._counters))
        done = self._increments.get(key, 0)
        self._increments[key] = done + 1
        if done + 1 == KEY_INCREMENTS_MAX:
            self._used[key] = self._most
        return Action((b"INCRBY", key, b"%d" % (1 << done)), (Part(key, "incrby", 1 << done),), pure=False)

    def _key(self, name: str) -> bytes:
        """Return the key that this name stands for now, and count its use."""
        generation = self._generation.get(name, 0)
        key = b"%b%b.%d" % (self._prefix, name.encode(), generation)
        if self._used.get(key, 0) >= self._most:
            self._generation[name] = generation + 1
            return self._key(name)
        self._used[key] = self._used.get(key, 0) + 1
        return key

    def _value(self) -> bytes:
        self._values += 1
        return b"<%b%d>" % (self._prefix, self._values)


def read(keys: Sequence[bytes]) -> Action:
    """Return a read of these keys, read atomically."""
    verb = b"GET" if len(keys) == 1 else b"MGET"
    return Action((verb, *keys), tuple(Part(key, "get") for key in keys), pure=True)
