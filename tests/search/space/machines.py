"""The machines whose disks fill up, each with the way to write to it and to find its acknowledged writes."""

from types import SimpleNamespace

import trio

import epaxos
from epaxos.kv.machine import Kv
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import ParseLimits
from epaxos.machines.interface import PlainLog
from epaxos.packing import pack_commands
from epaxos.runtime.clock import now_us
from tests.support.numbers import numbered


class Shelf(epaxos.StateMachine):
    """A command is a key, `=` and a value. An empty value deletes the key."""

    def __init__(self, can_save):
        self.values = {}
        self._can_save = can_save

    def apply(self, command):
        key, _, value = command.partition(b"=")
        if value:
            self.values[key] = value
        else:
            self.values.pop(key, None)
        return b""

    def save(self):
        if not self._can_save():
            raise TypeError("a value cannot be saved")
        return [key + b"=" + value for key, value in sorted(self.values.items())]

    def load(self, chunks):
        self.values = dict(chunk.split(b"=", 1) for chunk in chunks)


class SpooledShelf(Shelf):
    """Its `save` is a generator, so each snapshot passes through a file on the replica's disk."""

    def save(self):
        yield from super().save()


class Own:
    """A state machine of the program's own. The replica knows none of its commands for a delete."""

    def __init__(self, kind):
        self.can_save = True
        self._kind = kind

    def make(self):
        return self._kind(lambda: self.can_save)

    async def write(self, replica, key, value):
        await replica.propose(key + b"=" + value, writes=[key])

    async def read(self, replica, keys):
        return {key: replica.machine.values.get(key, b"") for key in keys}


class Store:
    """The key-value store."""

    make = Kv

    async def write(self, replica, key, value):
        await _ask(replica, *((b"SET", key, value) if value else (b"DEL", key)))

    async def read(self, replica, keys):
        return {key: (await _ask(replica, b"GET", key)).partition(b"\r\n")[2][:-2] for key in keys}


async def _ask(replica, *words):
    """Return the store's reply to a command. Raises Rejected and Unknown."""
    sender, outcomes = trio.open_memory_channel(1)

    def tell(first, count, outcome):
        sender.send_nowait(outcome)

    packed = pack_commands(replica.config.secret, [plan(list(words), ParseLimits.of(replica.config.limits))])
    replica.dispatcher.submit(SimpleNamespace(reply=tell, fail=tell), 0, packed, 1, now_us() + 5_000_000)
    if isinstance(outcome := await outcomes.receive(), Exception):
        raise outcome
    return outcome


class Log:
    """A plain log. Each entry has a key of its own."""

    make = PlainLog

    async def write(self, replica, key, value):
        await replica.append(value, key=key)

    async def read(self, replica, keys):
        """Return the entries that the replica retains."""
        after = 0
        while True:
            try:
                return {entry.keys[0]: entry.payload async for entry in numbered(replica, after, follow=False)}
            except epaxos.LogTruncated as error:
                after = error.first


MACHINES = {"log": Log, "store": Store, "own": lambda: Own(Shelf), "spooled": lambda: Own(SpooledShelf)}
