"""Whole replicas in virtual time, and connections to their Redis ports that parse the replies."""

from contextlib import asynccontextmanager

import hiredis
import pytest
import trio

from epaxos import Config
from tests.support.client_ports import Ports, serving

SITES = ("CA", "VA", "IR")


class Link:
    """One connection. An error reply is returned."""

    def __init__(self, stream):
        self.stream = stream
        self._reader = hiredis.Reader(notEnoughData=...)

    async def reply(self):
        while (found := self._reader.gets()) is ...:
            data = await self.stream.receive_some()
            assert data, "the connection was closed"
            self._reader.feed(data)
        return found

    async def pipeline(self, *commands):
        """Send commands, each a tuple of words, and return their replies."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.stream.send_all, b"".join(map(hiredis.pack_command, commands)))
            return [await self.reply() for _ in commands]

    async def transaction(self, *commands):
        """Return the reply to EXEC."""
        return (await self.pipeline(("MULTI",), *commands, ("EXEC",)))[-1]

    async def __call__(self, *words):
        return (await self.pipeline(words))[0]


@asynccontextmanager
async def linked_store(protocol="epaxos"):
    """Yield a cluster with round trips of 70 ms, and a function that connects to a replica by its name."""
    rows = (f'[[replica]]\nname = "{name}"\npeer = "{name}.test:7400"\nclient = "{name}.test:6379"\n' for name in SITES)
    config = Config.parse(f'cluster = "shop"\nprotocol = "{protocol}"\n' + "".join(rows))
    with pytest.MonkeyPatch.context() as patch:
        ports = Ports(patch)

        async def link(name):
            return Link(await ports.connect(cluster.replicas[name].config.replica(name).client))

        async with serving(config) as cluster:
            cluster.network.delay(us=35_000)
            await trio.sleep(3)
            yield cluster, link
