"""Gives each public entry arguments of odd types, at one replica in virtual time, and describes the outcomes.

    python -m tests.support.odd_arguments

prints all outcomes as JSON, so that a test can compare the compiled build with the interpreted one.
"""

import enum
import io
import json
import re
import sys
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.kv.machine import Kv
from epaxos.node.embedding import admin_port
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.client_ports import Ports
from tests.support.cluster import place, set_world

CONFIG = epaxos.Config.parse(
    'cluster = "odd"\n[[replica]]\nname = "CA"\npeer = "127.0.0.1:7400"\nclient = "127.0.0.1:6400"\n'
)
PATIENCE_S = 5


class Bytes(bytes):
    """As an item of a NumPy array."""


class Sticky(bytes):
    """Even `bytes(…)` gives an instance of this class."""

    def __bytes__(self):
        return self


class Action(bytes, enum.Enum):
    VISIT = b"visit"


class Colour(str, enum.Enum):  # noqa: UP042  # `str` gives its name, and not its value as for a StrEnum
    RED = "red"


class Size(enum.IntEnum):
    LARGE = 3


SUBCLASSES = {
    "bytes": (Bytes(b"order-7"), b"order-7"),
    "empty bytes": (Bytes(b""), b""),
    "long bytes": (Bytes(b"\xff" * 2_000), b"\xff" * 2_000),
    "bytes with __bytes__": (Sticky(b"own"), b"own"),
    "enum of bytes": (Action.VISIT, b"visit"),
    "enum of str": (Colour.RED, "red"),
    "enum of int": (Size.LARGE, 3),
}
"""An instance of a subclass, and the plain value that it stands for."""
OTHERS = {
    "bytearray": bytearray(b"abc"),
    "memoryview": memoryview(b"abc"),
    "True": True,
    "False": False,
    "-1": -1,
    "2**31": 2**31,
    "2**63": 2**63,
    "2**64": 2**64,
    "-2**64": -(2**64),
    "10**400": 10**400,
    "10**5000": 10**5000,
    "infinity": float("inf"),
    "nan": float("nan"),
    "None": None,
}
ODD = {name: odd for name, (odd, _) in SUBCLASSES.items()} | OTHERS
PLAIN = {name: plain for name, (_, plain) in SUBCLASSES.items()}


class Echo(epaxos.VersionedMachine):
    def apply(self, command):
        assert type(command) is bytes
        return Bytes(b"did " + command)

    def save(self):
        return [Sticky(b"state")]

    def load(self, chunks):
        assert b"".join(chunks) == b"state"


class Shelf(epaxos.Replicated):
    def __init__(self):
        self.items = {}

    @epaxos.writes("key")
    def put(self, key: Any, value: Any) -> Any:
        self.items[key] = value
        return value

    @epaxos.reads("key")
    def get(self, key: Any) -> Any:
        return self.items.get(key)


async def in_a_session(replica, command=b"c", *, key=b"k", number=None, last=None):
    async with replica.session(close=False) as session:
        name = session.id
    async with replica.session(resume=None if last is None else (name, last)) as session:
        return await session.propose(command, writes=[key], number=session.take() if number is None else number)


async def appended(log, payload=b"p", *, key=b"k", **options):
    after = await log.position(key=key)
    await log.append(payload, key=key, **options)
    return [entry.payload async for entry in log.log(after, key=key, follow=False)]


async def read_locally(replica, prefix=b"k", **options):
    await replica.local_reads([prefix], **options)
    return await replica.propose(b"c", writes=[b"k"])


async def converted(replica, *arguments, **options):
    return bool(replica.position_of(*arguments, cluster_id="id", **options))


async def stored(client, key="k", value="v", **options):
    await client.set(key, value, **options)
    return await client.get(key), await client.execute("KEYS", "*"), await client.execute("FLUSHALL")


async def locked(client, name="lock", holder="me", **options):
    async with client.lock(name, holder=holder, **options):
        return await client.leader(name), await client.execute("KEYS", "*")


async def watched(client, prefix):
    async with client.watch(prefix) as changes:
        return await anext(changes)


async def shelved(shelf, key="k", value="v"):
    return await shelf.put(key, value), await shelf.get(key)


OF_MACHINES = {
    "propose": lambda at, x: at.replica.propose(x, writes=[b"k"]),
    "propose without keys": lambda at, x: at.replica.propose(x),
    "propose, writes": lambda at, x: at.replica.propose(b"c", writes=[x]),
    "propose, reads": lambda at, x: at.replica.propose(b"c", reads=[x], writes=[b"k"]),
    "propose with retries": lambda at, x: at.replica.propose(x, writes=[x], retry_s=1),
    "propose, retry_s": lambda at, x: at.replica.propose(b"c", retry_s=x),
    "propose_many": lambda at, x: at.replica.propose_many([(x, [x]), (b"c", [b"k"])]),
    "propose_many, retry_s": lambda at, x: at.replica.propose_many([(b"c", [b"k"])], retry_s=x),
    "read": lambda at, x: at.replica.read(x, reads=[b"k"]),
    "read, reads": lambda at, x: at.replica.read(b"q", reads=[x]),
    "read, stale": lambda at, x: at.replica.read(b"q", stale=x),
    "read, retry_s": lambda at, x: at.replica.read(b"q", retry_s=x),
    "read by a function, reads": lambda at, x: at.replica.read(lambda machine: 1, reads=[x]),
    "session": lambda at, x: in_a_session(at.replica, x, key=x),
    "session, number": lambda at, x: in_a_session(at.replica, number=x),
    "session, resume": lambda at, x: in_a_session(at.replica, last=x),
    "local_reads": lambda at, x: read_locally(at.replica, x),
    "local_reads, lease_ms": lambda at, x: read_locally(at.replica, lease_ms=x),
    "local_reads, timeout_s": lambda at, x: read_locally(at.replica, timeout_s=x),
    "switch_protocol, commit_quorum": lambda at, x: at.replica.switch_protocol("paxos", x),
    "add_members": lambda at, x: at.replica.add_members(x, timeout_s=1),
    "remove_members": lambda at, x: at.replica.remove_members(x),
}
OF_LOGS = {
    "append": lambda at, x: appended(at.replica, x),
    "append, key": lambda at, x: appended(at.replica, key=x),
    "poll": lambda at, x: at.replica.log(key=b"nothing").poll(x),
    "position_of": lambda at, x: converted(at.replica, x),
    "position_of, key": lambda at, x: converted(at.replica, 1, key=x),
    "position_of, checkpoint": lambda at, x: converted(at.replica, checkpoint=x),
    "a worker's append": lambda at, x: appended(at.worker, x),
    "a worker's append, key": lambda at, x: appended(at.worker, key=x),
}
OF_STORES = {
    "set, key": lambda at, x: stored(at.worker, key=x),
    "set, value": lambda at, x: stored(at.worker, value=x),
    "set, ttl": lambda at, x: stored(at.worker, ttl=x),
    "incrby": lambda at, x: at.worker.incrby("n", x),
    "execute, name": lambda at, x: at.worker.execute(x),
    "execute, index": lambda at, x: at.worker.execute("GETRANGE", "k", x, x),
    "lock, name": lambda at, x: locked(at.worker, name=x),
    "lock, holder": lambda at, x: locked(at.worker, holder="me" if x is None else x),
    "lock, ttl_s": lambda at, x: locked(at.worker, ttl_s=x),
    "watch": lambda at, x: watched(at.worker, x),
}
OF_SQLITE = {
    "execute": lambda at, x: epaxos.sql(at.replica).execute("INSERT INTO t VALUES (?) RETURNING x", [x]),
    "query": lambda at, x: epaxos.sql(at.replica).query("SELECT ?", [x]),
    "a worker's query": lambda at, x: at.worker.query("SELECT ?", [x]),
}
OF_OBJECTS = {
    "a method's key": lambda at, x: shelved(at.handle, key=x),
    "a method's argument": lambda at, x: shelved(at.handle, value=x),
    "a worker's key": lambda at, x: shelved(at.worker, key=x),
    "a worker's argument": lambda at, x: shelved(at.worker, value=x),
}
ENTRIES = {
    f"{kind}: {name}": (machine, call)
    for kind, machine, calls in (
        ("machine", Echo, OF_MACHINES),
        ("log", epaxos.PlainLog, OF_LOGS),
        ("store", Kv, OF_STORES),
        ("SQLite", epaxos.SqliteMachine, OF_SQLITE),
        ("object", Shelf, OF_OBJECTS),
    )
    for name, call in calls.items()
}


async def _open(machine, cluster, stack):
    """Start a replica of the machine, and return its handles."""
    options = place(cluster, "CA", io.StringIO())
    at = SimpleNamespace()
    if machine is Shelf:
        at.handle = await stack.enter_async_context(epaxos.replicate(Shelf, **options, clients=True))
        at.replica = epaxos.replica_of(at.handle)
    else:
        ports = {Echo: {}, Kv: {"admin": True}}.get(machine, {"clients": True})
        at.replica = await stack.enter_async_context(epaxos.open_replica(machine=machine, **options, **ports))
    if machine is not Echo:
        worker = epaxos.Client(CONFIG) if machine is Kv else epaxos.connect(machine, CONFIG)
        at.worker = await stack.enter_async_context(worker)
    if machine is epaxos.SqliteMachine:
        await at.worker.execute("CREATE TABLE t (x)")
    return at


async def _outcome(call):
    """Describe the result of a call. An error that no user would expect of a wrong argument is raised."""
    try:
        with trio.move_on_after(PATIENCE_S):
            return re.sub(r"0x\w+", "an address", repr(await call()))
    except epaxos.Unknown:
        raise
    except (TypeError, ValueError, OverflowError, epaxos.EpaxosError) as error:
        return f"raises {type(error).__name__}"
    return "waits"


async def _outcomes(machine, call, values):
    async with open_cluster(CONFIG, machine) as cluster, AsyncExitStack() as stack:
        set_world(cluster)
        at = await _open(machine, cluster, stack)
        found = {}
        for name, value in values.items():
            try:
                found[name] = await _outcome(partial(call, at, value))
                await at.replica.barrier()
            except BaseException as error:
                error.add_note(f"with the argument {name}")
                raise
        await at.replica.snapshot(fresh=True)
        return found


def outcomes(entry, values):
    """Give an entry each of the values at a new replica. Raises unless the replica serves on, and saves its state."""
    machine, call = ENTRIES[entry]
    with pytest.MonkeyPatch.context() as patching:
        ports = Ports(patching)
        if machine is not Kv:
            patching.setattr("epaxos.node.embedding.opening.serve_admin", admin_port.serve_admin)
            patching.setattr(admin_port, "replying_busy", lambda *_: nullcontext())
        patching.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", ports.connect)
        return trio.run(_outcomes, machine, call, values, clock=MockClock(autojump_threshold=0))


if __name__ == "__main__":
    json.dump({entry: outcomes(entry, ODD) for entry in ENTRIES}, sys.stdout)
