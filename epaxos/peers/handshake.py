"""The handshake, carried out on a stream; `hello.py` holds its bytes and its rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from epaxos.errors import ProtocolError
from epaxos.net.encrypted import impostor
from epaxos.peers import hello
from epaxos.peers.hello import Hello


class Refused(ProtocolError):
    """One end does not talk to the other; the message says which, and why."""


class Greeting(NamedTuple):
    """A handshake that both ends accepted."""

    theirs: Hello
    rest: bytes
    """What was received behind it: the first bytes of the frames."""


async def greet(
    stream: trio.abc.Stream,
    mine: Hello,
    judge: Callable[[Hello], Awaitable[str]],
    *,
    look: Callable[[Hello], Awaitable[None]] | None = None,
) -> Greeting:
    """Exchange hellos and verdicts; `judge` says why not to talk to a hello, or nothing.

    With `look`, which is for the end that called, the other hello is read before the own one is sent, and the other
    verdict before `judge` is asked: `look` may raise, and then the other end has learned nothing of this one. At most
    one of the two ends may have it.

    Raises Refused when either end refuses, after both know why; ProtocolError for anything else than a handshake, and
    whatever `look` and the stream raise. Sets no time limit of its own.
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
            await look(theirs)
        await stream.send_all(hello.encode_hello(mine))
        refusal = await _verdict(bytes_)
    if theirs is not None and not refusal:
        refusal_reason = await judge(theirs)
    await stream.send_all(hello.encode_verdict(refusal_reason))
    # Their verdict is read also when ours is already bad: closing with unread bytes would reset the connection, and
    # they might never see why.
    if look is None:
        refusal = await _verdict(bytes_)
    if refusal_reason or theirs is None:
        raise Refused(f"{who} is refused: {refusal_reason}")
    if refusal:
        raise Refused(f"{who} refuses us: {refusal}")
    return Greeting(theirs, bytes_.rest)


async def _verdict(bytes_: _Bytes) -> str:
    """Why the other end refuses this one; empty when it does not."""
    length = hello.verdict_length(await bytes_.take(hello.VERDICT.size))
    return hello.decode_verdict(await bytes_.take(length))


class _Bytes:
    """Takes exact numbers of bytes from a stream."""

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
