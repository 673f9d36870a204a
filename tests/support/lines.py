"""TCP connections on the loopback, plain or encrypted, whose far end has passed the port of a replica."""

import inspect
import io
import reprlib
import socket
import struct
from collections.abc import AsyncIterator, Callable, Iterator, Sized
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from epaxos.net.encrypted import Cipher, TlsStream
from epaxos.node.config import Config
from epaxos.node.observe.logger import Log
from epaxos.node.security.tls import Tls
from epaxos.node.security.users import Users
from tests.support.certificates import context_of, secured
from tests.support.fake_replica import FakeReplica

BUFFER_BYTES = 1 << 15
"""What the sockets ask the kernel for, so that little data fills them."""
LOOKS_MAX = 15_000
"""The deadline of `eventually`: about 20 s. It is a count, so that a busy machine stretches it."""


class Security:
    """Both sides of one way to connect."""

    KINDS = ("plain", "tls", "mutual tls", "plain where tls is optional", "tls where it is optional")

    def __init__(self, kind: str, folder: Path) -> None:
        mode = {"plain": "off", "tls": "required", "mutual tls": "mutual"}.get(kind, "optional")
        config = secured(FakeReplica.config, folder, peers="off", clients=mode)
        self.config: Config = replace(config, limits=replace(config.limits, handshake_timeout_ms=600_000))
        self.is_encrypted = not kind.startswith("plain")
        self._context = context_of(config, None)

    def port(self) -> Tls:
        return Tls(self.config, "CA", Log("CA", out=io.StringIO()))

    async def call(self, under: trio.abc.Stream, first: bytes = b"") -> TlsStream:
        """Return the client's end. `first` leaves in one piece with the end of the handshake."""
        stream = TlsStream(under)
        if self.is_encrypted:
            stream.cipher, data = Cipher(self._context, "localhost"), b""
            while not stream.cipher.shake(data):
                await under.send_all(stream.cipher.outgoing.read())
                if not (data := await under.receive_some()):
                    raise trio.BrokenResourceError("closed during the handshake")
            first = stream.cipher.encrypt(first) if first else stream.cipher.outgoing.read()
        await under.send_all(first)
        return stream


async def listener() -> trio.SocketListener:
    (port,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
    return port


def connect(port: trio.SocketListener) -> trio.SocketStream:
    """Connect without letting the server run, so that many clients can arrive at once."""
    near = socket.socket()
    near.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    near.connect(port.socket.getsockname())
    return trio.SocketStream(trio.socket.from_stdlib_socket(near))


@asynccontextmanager
async def line(security: Security, first: bytes = b"") -> AsyncIterator[tuple[TlsStream, trio.abc.Stream]]:
    """Yield the ends of the client and of the replica."""
    ends: list = [None, None]

    async def admit() -> None:
        ends[1] = await security.port().admit(far, Users())

    async with await listener() as port, connect(port) as near, await port.accept() as far:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(admit)
            ends[0] = await security.call(near, first)
        yield ends[0], ends[1]


def reset(stream: trio.SocketStream) -> None:
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.socket.close()


async def eventually(condition: Callable[[], object]) -> None:
    """Wait for something that the kernel does in its own time."""
    for _ in range(LOOKS_MAX):
        if condition():
            return
        await trio.sleep(0.001)
    raise AssertionError(f"it never held: {inspect.getsource(condition).strip()}\n" + "\n".join(_values(condition)))


def _values(condition: Callable[[], object]) -> Iterator[str]:
    """Show the variables that a condition reads, and the attributes that it names of each."""
    attributes = condition.__code__.co_names
    for name, value in inspect.getclosurevars(condition).nonlocals.items():
        named = {f"{name}.{each}": getattr(value, each) for each in attributes if hasattr(value, each)}
        for path, each in ({name: value} | named).items():
            yield f"{path} = {reprlib.repr(each)}" + (f", of length {len(each)}" if isinstance(each, Sized) else "")
