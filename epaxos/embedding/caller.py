"""Calls that take effect once: proposed in a session, and again until there is an outcome or the time is over."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, Final

import cbor2
import trio

from epaxos.embedding.machine import array_of
from epaxos.errors import Rejected, Unknown
from epaxos.machines.opaque import opaque_query, result_of
from epaxos.packing import encode_run
from epaxos.replica import Replica
from epaxos.sessions.session import Session, close_session
from epaxos.sessions.stamps import NOT_KEPT, SessionId

PAUSE_S: Final = 0.05
"""The time between two attempts."""
CLOSE_S: Final = 1.0
"""The longest wait for the end of the session. Without a quorum it expires later."""
_PASSING: Final = frozenset({"busy", "deadline", "no_quorum"})


class _Attempts:
    """The attempts at one command."""

    def __init__(self) -> None:
        self.may_have_applied = False
        self.last: Exception | None = None

    async def make(self, ask: Callable[[], Awaitable[Any]], *, has_effect: bool = False) -> Any:
        """Ask until there is a result, or an error that will not pass."""
        while True:
            before = self.may_have_applied
            self.may_have_applied |= has_effect
            try:
                return await ask()
            except Rejected as error:
                self.may_have_applied, self.last = before, error.with_traceback(None)
                if error.reason not in _PASSING:
                    if before:
                        raise Unknown(f"proposed, and the retry was rejected: {error}") from None
                    raise
            except Unknown as error:
                self.last = error.with_traceback(None)
                if str(error) == NOT_KEPT:
                    raise
            await trio.sleep(PAUSE_S)


class Caller:
    """Sends the calls of one program to its replica."""

    def __init__(self, replica: Replica, timeout_s: float, *, reads_stale: bool = False) -> None:
        self._read = self._read_stale if reads_stale else replica.read
        self.replica = replica
        self._timeout_s = timeout_s
        self._session: Session | None = None
        self._opening = trio.Lock()

    async def ask(self, calls: Sequence[bytes], keys: Collection[bytes], writes: bool) -> list[Any]:
        """Have calls applied as one command, and return their outcomes. Raises Rejected or Unknown."""
        command, attempts = array_of(calls), _Attempts()
        with trio.move_on_after(self._timeout_s):
            if writes:
                return list(cbor2.loads(await self._write(command, keys, attempts)))
            return list(cbor2.loads(await attempts.make(partial(self._read, command, reads=keys))))
        cause = attempts.last if isinstance(attempts.last, Rejected) else "is a majority up? See `epaxos status`"
        why = f"no result within {self._timeout_s:g} s ({cause})"
        raise Unknown(why) if attempts.may_have_applied else Rejected("deadline", why)

    async def ask_one(self, call: bytes, keys: Collection[bytes], writes: bool) -> Any:
        """As `ask`, for one call."""
        return (await self.ask([call], keys, writes))[0]

    async def _read_stale(self, query: bytes, *, reads: Iterable[bytes] = ()) -> bytes:
        run = encode_run(self.replica.config.secret, [opaque_query(query, reads=reads)])
        return result_of(await self.replica.dispatcher.ask_run(run, stale=True))

    async def _write(self, command: bytes, keys: Collection[bytes], attempts: _Attempts) -> bytes:
        while True:
            session, number = await attempts.make(self._take)
            try:
                propose = partial(session.propose, command, writes=keys, number=number)
                return bytes(await attempts.make(propose, has_effect=True))
            except Rejected as error:
                if error.reason != "session_closed":
                    raise
                if self._session is session:  # it has expired while the program was idle
                    self._session = None
            finally:
                session.give_up(number)

    async def _take(self) -> tuple[Session, int]:
        if self._session is None:
            async with self._opening:
                if self._session is None:
                    async with self.replica.session(close=False) as session:
                        self._session = session
        return self._session, self._session.take()

    async def close(self) -> None:
        """End the session, if a quorum answers soon."""
        if self._session is not None:
            with trio.move_on_after(CLOSE_S):
                await close_session(self.replica.dispatcher, SessionId.parse(self._session.id))
