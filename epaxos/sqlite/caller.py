"""Sends the calls of a program, and those of its workers, to a replica of SQLite."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Final, Literal, cast

import cbor2

from epaxos.embedding.object_port import SQL, ObjectPort, ServedMachine
from epaxos.errors import Refused, Rejected
from epaxos.peers.hosts import Trait
from epaxos.replica import Replica
from epaxos.runtime.clock import next_tick, wall_us
from epaxos.runtime.nursery import bare_nursery
from epaxos.sessions.session import Session
from epaxos.shell.retries import Retries
from epaxos.shell.waiting import Wait, waiting_here
from epaxos.sqlite.commands import KEY, QUERY, REFUSAL, SEED_BYTES, TRIAL, WRITE, Head, parse

Kind = Literal["write", "read", "stale"]
LOOK_S: Final = 1.0

CALLERS: Final[dict[Replica, SqlCaller]] = {}
"""The caller of each replica of SQLite that runs in this process."""


class SqlCaller:
    """The `Callee` of SQLite. Its replies are those of the machine, or the text of a refusal as CBOR."""

    def __init__(self, replica: Replica, version: Sequence[int], *, has_run: bool) -> None:
        self.replica = replica
        self.retries = Retries(replica.dispatcher)
        self._version = version
        self._has_run = has_run

    async def read(self, call: bytes, signature: bytes, *, stale: bool) -> bytes:
        """As `Callee.read`."""
        self._check(call, signature)
        try:
            return await self.replica.read(self._command(QUERY, call, stale=stale), reads=[KEY], stale=stale)
        except Refused as error:
            return cbor2.dumps(str(error))

    async def write(self, call: bytes, signature: bytes, session: Session, number: int) -> bytes:
        """As `Callee.write`.

        An older SQLite cannot tell a mistake from a new feature, and stops. So while versions are mixed, a write is
        tried here first, and one that fails reaches no other replica.
        """
        self._check(call, signature)
        self.replica.dispatcher.demand_quorum()
        why = b""
        if self.replica.dispatcher.driver.capabilities.is_mixed:
            with suppress(Refused):  # it ran too long for a trial
                why = await self.replica.read(self._command(TRIAL, call), reads=[KEY])
        command = self._command(REFUSAL, why) if why else self._command(WRITE, call)
        try:
            return await session.propose(command, writes=[KEY], number=number)
        except Refused as error:
            return cbor2.dumps(str(error))

    def _check(self, call: bytes, signature: bytes) -> None:
        at = f"at {self.replica.name}"
        if signature != SQL:
            raise Rejected("malformed", f"{at}, the replica runs SQLite: connect with epaxos.SqliteMachine")
        try:
            is_run = isinstance(parse(call), dict)
        except (TypeError, ValueError) as error:
            raise Rejected("malformed", str(error)) from None
        if is_run and not self._has_run:
            raise Rejected("too_new", f"{at}, the machine is no subclass of SqliteMachine with a method `run`")

    def _command(self, kind: bytes, call: bytes, *, stale: bool = False) -> bytes:
        if not (time_ms := self.replica.dispatcher.cluster_time_ms() or stale * wall_us() // 1000):
            raise Rejected("no_quorum", "no clocks of a majority are known: is a majority up? See `epaxos status`")
        return Head(kind, time_ms, secrets.token_bytes(SEED_BYTES), *self._version[:2]).pack() + call


class LocalLine:
    """The `Line` of a handle in the process of its replica."""

    def __init__(self, caller: SqlCaller, timeout_s: float) -> None:
        self._caller = caller
        self._timeout_s = timeout_s

    async def invoke(self, call: bytes, signature: bytes, kind: Kind) -> bytes:
        """As `Line.invoke`."""
        caller = self._caller
        if kind == "write":
            return await caller.retries.write(partial(caller.write, call, signature), self._timeout_s)
        return await caller.retries.read(partial(caller.read, call, signature, stale=kind == "stale"), self._timeout_s)

    def waiting(self) -> AbstractAsyncContextManager[Wait]:
        """As `Line.waiting`."""
        return waiting_here(self._caller.replica.dispatcher.running)


@asynccontextmanager
async def serving(
    replica: Replica, port: ObjectPort | None, version: Sequence[int], *, has_run: bool
) -> AsyncIterator[None]:
    """Take calls for a block."""
    port = port or ObjectPort()
    port.callee = CALLERS[replica] = caller = SqlCaller(replica, version, has_run=has_run)
    try:
        async with bare_nursery() as nursery:
            nursery.start_soon(_report_versions, replica)
            yield
            await caller.retries.close()
            nursery.cancel_scope.cancel()
    finally:
        port.callee = None
        del CALLERS[replica]


async def _report_versions(replica: Replica) -> None:
    """Keep `code_defects` of the status up to date, and log each new one."""
    while True:
        with suppress(Rejected):  # the replica is loading a snapshot
            _look(replica)
        await next_tick(LOOK_S)


def _runtime_in(capabilities: bytes, own: str) -> str:
    runtime = capabilities.partition(b"\n")[0].decode(errors="replace")[:40]
    return "a build with other functions or modules" if runtime == own else runtime


def _look(replica: Replica) -> None:
    machine = cast(ServedMachine, replica.machine)
    found = [
        f"{machine.runtime} runs here, and {_runtime_in(theirs, machine.runtime)} at {name}: results may differ"
        for name, theirs in sorted(replica.dispatcher.differing_capabilities.items())
    ]
    for text in found:
        if text not in machine.defects:
            replica.events.event("code_differs", text)
    machine.defects = found
    if machine.has_used_libm:
        replica.dispatcher.driver.hosts.look(Trait.LIBM)
