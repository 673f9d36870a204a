"""Exactly once for a program that embeds a replica.

    async with replica.session() as session:
        number = session.take()
        try:
            result = await session.propose(command, writes=[b"a"], number=number)
        except epaxos.Unknown:
            result = await session.propose(command, writes=[b"a"], number=number)   # takes effect once

The name of a session and the last number outlive the program, which may go on with both at any replica.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Protocol as Interface

import trio

from epaxos.command import Command
from epaxos.errors import EpaxosError, Refused
from epaxos.machines.opaque import opaque_command
from epaxos.sessions.stamps import Ended, Numbers, SessionId, Stamp, check_number, pack_end, pack_open, stamped


class Submitter(Interface):
    """The part of `shell.dispatcher.Dispatcher` that a session uses to submit its commands."""

    @property
    def secret(self) -> bytes:
        """The secret that keys are hashed with."""

    def new_session(self) -> SessionId:
        """Return the name of a session to open, which no other session has."""

    async def ask(self, command: Command) -> bytes:
        """Have a command applied; return its result."""

    async def ask_packed(self, packed: bytes) -> bytes:
        """Have an encoded run of one command applied; return its result."""


class Session:
    """An open session of one replica, made by `Replica.session`. Its methods may be called from many tasks."""

    def __init__(self, dispatcher: Submitter, id_: SessionId, *, last: int, fifo: bool) -> None:
        self.id = str(id_)
        """The name of the session. With it and the last number another program can continue."""
        self._dispatcher = dispatcher
        self._id = id_
        self._fifo = fifo
        self._numbers = Numbers(last)

    @property
    def last(self) -> int:
        """The highest number that was taken."""
        return self._numbers.last

    def take(self) -> int:
        """Return the number of the next command, for `propose`. Raises Rejected("busy") if too many are open."""
        return self._numbers.take()

    async def propose(
        self, command: bytes, *, reads: Iterable[bytes] = (), writes: Iterable[bytes] = (), number: int | None = None
    ) -> bytes:
        """Replicate `command`, as `Replica.propose`. Of all calls with one number and one command, one takes effect.

        All of them get its result. After Unknown or a cancelled call, call it again with the same number, or `give_up`
        the number. Raises Rejected also with the reasons session_closed and, in a FIFO session, out_of_order. This call
        had no effect then. Raises ValueError for an impossible number.
        """
        number = self.take() if number is None else check_number(number)
        stamp = Stamp(self._id, number, min(self._numbers.low_watermark, number - 1), self._fifo)
        try:
            reply = await self._dispatcher.ask(stamped(opaque_command(command, reads=reads, writes=writes), stamp))
        except Refused:
            self._numbers.done(number)
            raise
        self._numbers.done(number)
        return reply

    def give_up(self, number: int) -> None:
        """Declare that the outcome of this number no longer matters."""
        self._numbers.done(number)


@asynccontextmanager
async def open_session(
    dispatcher: Submitter, *, fifo: bool, resume: tuple[str, int] | None, close: bool
) -> AsyncIterator[Session]:
    """See `Replica.session`."""
    if resume is None:
        id_, last = dispatcher.new_session(), 0
        await dispatcher.ask_packed(pack_open(dispatcher.secret, id_, fifo=fifo))
    else:
        id_, last = SessionId.parse(resume[0]), check_number(resume[1], first=0)
    try:
        yield Session(dispatcher, id_, last=last, fifo=fifo)
    finally:
        if close:
            await close_session(dispatcher, id_)


async def close_session(dispatcher: Submitter, id_: SessionId) -> None:
    """End the session. If this is interrupted, the session ends once it has been idle for long."""
    try:
        await dispatcher.ask_packed(pack_end([Ended(id_, None)]))
    except EpaxosError:
        await trio.lowlevel.checkpoint()
