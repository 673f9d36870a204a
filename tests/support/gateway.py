"""Redis clients of a gateway, on streams in memory. `Site` is one gateway, and `Sites` has one for each replica."""

import io
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

import hiredis
import trio
import trio.testing

from epaxos.kv.commands.registry import OPERATIONS
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import Gateway
from epaxos.node.config import Address, Config
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.observe.logger import Log
from epaxos.packing import unpack_commands
from epaxos.testing.virtual.network import VirtualStream, Wire, stream_pair
from tests.support.cluster import Cluster, cut_off, quiet, running
from tests.support.fake_replica import FakeReplica, request

LIMITS = LimitsConfig()
NULL = b"*-1\r\n"
ROLES: Final = {"root": "admin", "writer": "write", "reader": "read", "a": "write", "a-reader": "read"}
USERS: Final = "".join(
    f'[[user]]\nname = "{name}"\nrole = "{role}"\npassword = "{name}-word"\n'
    + 'prefixes = ["a:", "_"]\n' * name.startswith("a")
    for name, role in ROLES.items()
)
"""The tables of a configuration with one user of each role, and two with prefixes."""
Ask = Callable[..., Awaitable[Any]]


class Site:
    """The gateway of one replica, which is a `FakeReplica` unless one is given. `said` has the gateway's event log."""

    def __init__(self, nursery: trio.Nursery, replica: Any = None, said: io.StringIO | None = None) -> None:
        self.replica = replica or FakeReplica()
        self.said = said or io.StringIO()
        log = Log(getattr(replica, "name", "CA"), out=self.said)
        self.gateway = Gateway(self.replica, self.replica.config.limits, log=log)
        self._nursery = nursery
        nursery.start_soon(self.gateway.blocked_clients.run)

    def serve(self, stream: trio.abc.Stream) -> None:
        """Have the gateway answer on its end of a connection."""
        self._nursery.start_soon(self.gateway.serve, stream)

    async def connect(self, address: object = None) -> trio.abc.Stream:
        """Return a new connection. The native client takes this method as its `connect`."""
        mine, theirs = trio.testing.memory_stream_pair()
        self.serve(theirs)
        return mine

    async def client(self, *texts: str) -> trio.abc.Stream:
        """Return a connection that has sent these commands."""
        stream = await self.connect()
        for text in texts:
            await stream.send_all(request(*text.encode().split(b" ")))
        await settled()
        return stream

    async def ask(self, text: str) -> bytes:
        """Return the reply to a command on a connection of its own."""
        stream = await self.connect()
        reply = await ask(stream, text)
        await stream.aclose()
        await settled()
        return reply

    async def log_in(self, user: str | None) -> Ask:
        """Return a function that sends commands, if any, and returns the next reply. An error is its first word."""
        stream, reader = await self.connect(), hiredis.Reader(encoding="utf-8", notEnoughData=...)

        async def ask(text: str = "") -> Any:
            lines = [[word.replace("~", " ").encode() for word in line.split()] for line in text.split(";") if line]
            await stream.send_all(b"".join(request(*line) for line in lines))
            while (reply := reader.gets()) is ...:
                reader.feed(bytes(await stream.receive_some()))
            return str(reply).split()[0] if isinstance(reply, hiredis.ReplyError) else reply

        assert user is None or await ask(f"auth {user} {user}-word") == "OK"
        return ask

    @property
    def attempts(self) -> list[str]:
        """The commands that were submitted, in words."""
        return [
            " ".join((OPERATIONS[entry.op].name, *(each.key.decode() for each in command)))
            for each in self.replica.submitted
            for command in unpack_commands(each.run)
            for entry in command[:1]
        ]


async def serve_fake(listeners: Any, *, until: Any = trio.sleep_forever, password: bytes | None = None) -> None:
    """Let the gateway of a `FakeReplica` answer on real listeners, and drain it when `until` returns."""
    gateway = Gateway(FakeReplica(), LIMITS, password=password, port=listeners[0].socket.getsockname()[1])
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        for listener in listeners:
            await stack.enter_async_context(listener)
        nursery.start_soon(gateway.run)
        await gateway.accept(listeners, gateway.serve, until)
        nursery.cancel_scope.cancel()


class Sites:
    """A `Site` at each replica of a cluster. Clients reach them over wires, which a test can stall or break."""

    def __init__(self, cluster: Cluster, nursery: trio.Nursery) -> None:
        self.cluster = cluster
        self.said = io.StringIO()
        self._sites = {name: Site(nursery, replica, self.said) for name, replica in cluster.replicas.items()}
        self.gateways = {name: site.gateway for name, site in self._sites.items()}
        self._wires: dict[str, list[Wire]] = {name: [] for name in cluster.replicas}

    def call(self, name: str, *, there: Wire | None = None, back: Wire | None = None) -> VirtualStream:
        """Return a connection to the gateway of a replica."""
        wires = there or Wire(), back or Wire()
        self._wires[name] += wires
        mine, theirs = stream_pair(*wires)
        self._sites[name].serve(theirs)
        return mine

    async def connect(self, address: Address) -> trio.abc.Stream:
        """Return a connection for the native client, after four checkpoints."""
        for _ in range(4):
            await trio.lowlevel.checkpoint()
        return self.call(next(each.name for each in self.cluster.config.replicas if each.client == address))

    async def kill(self, name: str) -> None:
        """End a replica as if killed: nothing more gets to its peers, its disk or its clients."""
        cut_off(self.cluster, name)
        self.cluster.disks[name].stick()
        for wire in self._wires[name]:
            wire.reset()
        await self.cluster.stop(name, cancel=True)

    async def settled(self) -> None:
        """Let time pass, then check that no command is in flight and no client is connected."""
        await trio.sleep(20)
        for name, replica in self.cluster.replicas.items():
            assert self.gateways[name].connections == 0
            status = replica.status()
            assert (status["in_flight"], status["pending"]) == (0, 0)


@asynccontextmanager
async def open_sites(config: Config, *, seed: int = 0) -> AsyncIterator[Sites]:
    """Run a cluster of the key-value store with its gateways."""
    async with running(config, Kv, seed=seed) as cluster, trio.open_nursery() as nursery:
        await quiet(cluster)
        yield Sites(cluster, nursery)
        nursery.cancel_scope.cancel()


async def ask(stream: trio.abc.Stream, *command: bytes | str) -> bytes:
    """Send one command, and return the first piece of its reply. A text is split into words."""
    parts = (each.encode().split(b" ") if isinstance(each, str) else [each] for each in command)
    await stream.send_all(request(*(word for part in parts for word in part)))
    return bytes(await stream.receive_some())


async def expect(stream: trio.abc.Stream, *commands: tuple[bytes, ...] | str, replies: bytes) -> None:
    """Send commands together, and check their replies. A text is taken as by `words`."""
    await stream.send_all(b"".join(words(each) if isinstance(each, str) else request(*each) for each in commands))
    assert await receive(stream, len(replies)) == replies


def words(text: str) -> bytes:
    """Commands, separated by semicolons, as clients send them."""
    return b"".join(request(*(word.encode() for word in each.split())) for each in text.split(";"))


@asynccontextmanager
async def connected(
    replica: FakeReplica, limits: LimitsConfig = LIMITS, *, lockstep: bool = False
) -> AsyncIterator[trio.abc.Stream]:
    """The client's end of a connection to a gateway. A lockstep connection has no buffer at all."""
    client: trio.abc.Stream
    server: trio.abc.Stream
    client, server = trio.testing.lockstep_stream_pair() if lockstep else trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Gateway(replica, limits, loaded_script=replica.kv.script).serve, server)
        yield client
        nursery.cancel_scope.cancel()


async def settled() -> None:
    """Until nothing moves any more."""
    await trio.testing.wait_all_tasks_blocked()


async def receive(stream: trio.abc.Stream, size: int) -> bytes:
    """Exactly so many bytes."""
    data = b""
    while len(data) < size:
        received = await stream.receive_some(size - len(data))
        assert received, data
        data += received
    return data


async def receive_rest(stream: trio.abc.Stream) -> bytes:
    """Everything until the other side closes."""
    data = b""
    async for received in stream:
        data += received
    return data


async def said(client: trio.abc.ReceiveStream) -> bytes:
    """What a client has received by now."""
    with trio.move_on_after(1e-5):
        return bytes(await client.receive_some())
    return b""
