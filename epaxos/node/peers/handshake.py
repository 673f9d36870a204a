"""Performs the handshake between two replicas on a stream. `hello.py` defines its format and its rules.

`links.py` calls `greet` on every new connection. No frame may be sent before both ends have accepted. Under TLS, a
hello is considered only if the peer's certificate bears the name that the hello claims.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from epaxos.errors import ProtocolError
from epaxos.net.encrypted import impostor
from epaxos.node.peers import hello
from epaxos.node.peers.hello import Hello


class Refused(ProtocolError):
    """One end has refused the handshake. The message says which end, and why."""


class Greeting(NamedTuple):
    """The result of a handshake that both ends accepted."""

    theirs: Hello
    """The peer's hello."""
    rest: bytes
    """The bytes that were received after the handshake: the beginning of the first frames."""


async def greet(
    stream: trio.abc.Stream,
    mine: Hello,
    judge: Callable[[Hello], Awaitable[str]],
    *,
    look: Callable[[Hello], Awaitable[Hello]] | None = None,
) -> Greeting:
    """Exchange hellos and verdicts. `judge` returns the reason to refuse a hello, or an empty text to accept it.

    The dialing end passes `look`, which returns the hello to send in the place of `mine`. That end reads the peer's
    hello before it sends its own, and the peer's verdict before it calls `judge`. If `look` raises, the peer has
    learned nothing of this replica. At most one of the two ends may pass `look`, or each would wait for the other.

    Raises Refused if either end refuses, after both know why, and ProtocolError if the bytes are not a handshake.
    Errors of `look` and of the stream pass through. The caller must set a timeout.
    """
    bytes_ = _Bytes(stream)
    refusal = ""
    if look is None:
        await stream.send_all(hello.encode_hello(mine))
    prefix = await bytes_.take(hello.PREFIX.size)
    body = await bytes_.take(hello.body_length(prefix))
    who, theirs, refusal_reason = "the other end", None, ""
    try:
        theirs = hello.decode_hello(prefix, body)
        who = theirs.name
        if refusal_reason := impostor(stream, who):
            theirs = None
    except ProtocolError as error:
        refusal_reason = str(error)
    if look is not None:
        if theirs is not None:
            mine = await look(theirs)
        await stream.send_all(hello.encode_hello(mine))
        refusal = await _verdict(bytes_)
    if theirs is not None and not refusal:
        refusal_reason = await judge(theirs)
    await stream.send_all(hello.encode_verdict(refusal_reason))
    # Read the peer's verdict even after refusing it. Closing with unread bytes would reset the connection, and the peer
    # might never see the reason.
    if look is None:
        refusal = await _verdict(bytes_)
    if refusal_reason or theirs is None:
        raise Refused(f"{who} is refused: {refusal_reason}")
    if refusal:
        raise Refused(f"{who} refuses us: {refusal}")
    return Greeting(theirs, bytes_.rest)


async def read_hello(stream: trio.abc.Stream) -> Hello:
    """Read the hello of a dialed peer, which learns nothing of this replica. Raises ProtocolError."""
    bytes_ = _Bytes(stream)
    prefix = await bytes_.take(hello.PREFIX.size)
    return hello.decode_hello(prefix, await bytes_.take(hello.body_length(prefix)))


async def _verdict(bytes_: _Bytes) -> str:
    """Read the peer's verdict. Return its reason for refusing this replica, or an empty text if it accepts."""
    length = hello.verdict_length(await bytes_.take(hello.VERDICT.size))
    return hello.decode_verdict(await bytes_.take(length))


class _Bytes:
    """Reads exact numbers of bytes from a stream, and keeps the surplus in `rest`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self.rest = b""

    async def take(self, count: int) -> bytes:
        while len(self.rest) < count:
            data = await self._stream.receive_some(4096)
            if not data:
                raise ProtocolError("closed during the handshake")
            self.rest += data
        taken, self.rest = self.rest[:count], self.rest[count:]
        return taken
