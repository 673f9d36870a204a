"""A connection to a replica's Redis front end with one command at a time."""

from typing import TYPE_CHECKING, Any, Final, Self

import hiredis
import trio

from epaxos.errors import EpaxosError

if TYPE_CHECKING:
    from types import TracebackType

REPLY_BYTES_MAX: Final = 4 << 20
"""The longest reply to a command of a bench."""

_RECEIVE_BYTES: Final = 1 << 16


def pack(*args: Any) -> bytes:
    """Encode a command whose arguments are bytes, text or numbers."""
    return bytes(hiredis.pack_command(args))


class ErrorReply(EpaxosError):
    """The replica answered with an error. The text begins with its code (`BUSY`, `UNKNOWN`, …)."""


class ConnectionLost(EpaxosError):
    """The connection ended or broke the protocol before the reply. The outcome is unknown."""


class RespConnection:
    """A connection over any byte stream, with one command at a time. Replies come in order, so a second command would
    wait for the first, and its latency would be wrong."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._reader = hiredis.Reader(notEnoughData=_NOTHING)

    async def call(self, *args: bytes | str | int) -> Any:
        """Send a command and return its reply: bytes, int, None or a list of these.

        Raises ErrorReply, and ConnectionLost. After the latter the connection is useless.
        """
        try:
            await self._stream.send_all(pack(*args))
            reply = await self._reply()
        except (trio.BrokenResourceError, trio.ClosedResourceError, hiredis.ProtocolError) as error:
            raise ConnectionLost(str(error) or type(error).__name__) from error
        if isinstance(reply, hiredis.ReplyError):
            raise ErrorReply(str(reply))
        return reply

    async def _reply(self) -> Any:
        received = 0
        while (reply := self._reader.gets()) is _NOTHING:
            data = await self._stream.receive_some(_RECEIVE_BYTES)
            received += len(data)
            if not data or received > REPLY_BYTES_MAX:
                raise ConnectionLost("closed by the replica" if not data else "the reply is too long")
            self._reader.feed(bytes(data))
        return reply

    async def aclose(self) -> None:
        """Closes the stream."""
        await self._stream.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


_NOTHING: Final = object()
