"""The application that each site runs. It tracks parcels: a command appends its parcel to the lists of some depots.

It uses only public names, and also runs on the last release. One class serves the handles of trio, asyncio and threads.
"""

import json
import time
from inspect import isawaitable, signature

import epaxos
from tests.search.nemesis.ledger import KEYS
from tests.support.filler import filler, head_of

FOLLOW_S = 2
WITH_REFUSED = {"refused": True} if "refused" in signature(epaxos.Replica.log).parameters else {}
"""The last release gives refused commands without being asked."""


def machine_of(version):
    class Depots(epaxos.VersionedMachine):
        machine_version = version

        def __init__(self):
            self.lists = {key: [] for key in KEYS}

        def apply(self, command):
            parcel, keys, rest = json.loads(head_of(command))
            if parcel is None:
                return json.dumps(self.lists[keys[0]][rest:]).encode()
            places = [len(self.lists[key]) for key in keys]
            if (parcel + sum(places)) % (10 + self.version_in_force) == 0:  # depends on the order and the version
                raise epaxos.Refused("the depot is closed")
            for key in keys:
                self.lists[key].append(parcel)
            return json.dumps(places).encode()

        def save(self):
            return [json.dumps(self.lists, sort_keys=True).encode()]

        def load(self, chunks):
            self.lists = json.loads(b"".join(chunks))

    return Depots


async def result_of(call):
    return await call if isawaitable(call) else call


class Service:
    """The calls that a site takes. Under threads they block, so their coroutines never suspend."""

    def __init__(self, replica, timeout):
        """`timeout(seconds)` is the runtime's way to cancel a block, or None under threads."""
        self._replica, self._timeout, self._blocks = replica, timeout, timeout is None
        self._openings, self._sessions = [], {}

    async def session(self, handle, fifo=False, resume=None):
        self._openings.append(opening := self._replica.session(fifo=fifo, resume=resume and tuple(resume), close=False))
        self._sessions[handle] = opening.__enter__() if self._blocks else await opening.__aenter__()
        return self._sessions[handle].id

    async def take(self, handle):
        return self._sessions[handle].take()

    async def give_up(self, handle, number):
        self._sessions[handle].give_up(number)

    async def write(self, parcel, keys, size, handle=None, cancel_s=None, **options):
        command = filler(size, json.dumps([parcel, keys, 0], separators=",:").encode())
        writes = [key.encode() for key in keys if key]
        call = (self._replica if handle is None else self._sessions[handle]).propose(command, writes=writes, **options)
        if cancel_s is not None and not self._blocks:
            async with self._timeout(cancel_s):
                call = await call
        return json.loads(await result_of(call) or "null")

    async def state(self, key, first=0, **options):
        query, reads = json.dumps([None, [key], first], separators=",:").encode(), [key.encode()] if key else []
        return json.loads(await result_of(self._replica.read(query, reads=reads, **options)))

    async def entries(self, key, after="", follow=False):
        reader = self._replica.log(after, key=None if key is None else key.encode(), follow=follow, **WITH_REFUSED)
        found = []
        if follow:
            end_s = time.monotonic() + FOLLOW_S
            while time.monotonic() < end_s and (entry := await result_of(reader.poll(timeout_s=1))):
                found.append(entry)
        else:
            found = list(reader) if self._blocks else [entry async for entry in reader]
        rows = [
            (json.loads(head_of(e.payload))[0], e.refused, e.id, e.offset, e.checkpoint, e.machine_version)
            for e in found
        ]
        return rows, reader.position

    async def barrier(self):
        await result_of(self._replica.barrier())

    async def checkpoint(self):
        return (await result_of(self._replica.snapshot(fresh=True))).checkpoint

    async def switch(self):
        await result_of(self._replica.switch_protocol("raft" if await self.protocol() == "epaxos" else "epaxos"))

    async def protocol(self):
        return self._replica.status()["protocol"]


class Losing(Service):
    """A planted bug: a few writes are acknowledged, and never proposed."""

    async def write(self, parcel, keys, size, **options):
        return None if parcel % 7 == 0 and not options else await super().write(parcel, keys, size, **options)


class Doubling(Service):
    """A planted bug: sessions drop the numbers of their commands, so a retry is a new command."""

    async def write(self, handle=None, number=None, **options):
        return await super().write(**options)


PLANTED = {"loss": Losing, "duplicate": Doubling}
