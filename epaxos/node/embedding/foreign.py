"""The handle of a replica that runs in a thread of its own, for programs with threads or asyncio.

Both kinds of program use the same classes. Only `_run` differs: it returns a call's result, or a coroutine for it.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, Concatenate, Protocol as Interface, Self, cast, overload

from epaxos.engine.sessions.stamps import NumberUsed
from epaxos.errors import Refused, Rejected, Unknown
from epaxos.machines.read_functions import FunctionRead
from epaxos.node.calls.session import Session, outcome_of_rejected
from epaxos.node.consumer import SyncLogReader
from epaxos.node.replica import Replica
from epaxos.runtime.bridge import Bridge, blocks_on


class _Run(Interface):
    def __call__[T](self, what: Callable[..., Awaitable[T]], *args: Any) -> T: ...


def _in_thread[T](bridge: Bridge[Any], function: Callable[[], T]) -> T:
    """Call a plain function in the replica's thread, and return its result."""

    async def call() -> T:
        return function()

    return bridge.block(call)


def _waiting[**P, T](
    method: Callable[Concatenate[Replica, P], Awaitable[T]],
) -> Callable[Concatenate[SyncReplica, P], T]:
    """Return a method that runs an async method of `Replica` in the replica's thread."""

    @blocks_on(method)
    def forward(self: SyncReplica, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(partial(method, self._replica, *args, **kwargs))

    return forward


def _immediate[**P, T](method: Callable[Concatenate[Replica, P], T]) -> Callable[Concatenate[SyncReplica, P], T]:
    """Return a method that runs a plain method of `Replica` in the replica's thread."""

    @wraps(method)
    def forward(self: SyncReplica, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _in_thread(self._bridge, partial(method, self._replica, *args, **kwargs))

    return forward


class SyncReplica[Machine = Any]:
    """A running replica whose methods block, made by `with open_replica(…)`. It may be used from many threads."""

    def __init__(self, replica: Replica, bridge: Bridge[Any], run: _Run | None = None) -> None:
        self.name = replica.name
        self.config = replica.config
        self.events = replica.events
        self.tls = replica.tls
        self._replica = replica
        self._bridge = bridge
        self._run: _Run = run or bridge.block

    def propose_many(
        self, commands: Iterable[tuple[bytes, Iterable[bytes]]], *, retry_s: float | None = None
    ) -> list[bytes]:
        """As `Replica.propose_many`. A generator runs in the caller's thread, so it may block or use the replica."""
        return self._run(partial(self._replica.propose_many, list(commands), retry_s=retry_s))

    @overload
    def read[T](
        self,
        query: Callable[[Machine], T],
        *,
        reads: Iterable[bytes] = (),
        stale: bool = False,
        retry_s: float | None = None,
    ) -> T: ...

    @overload
    def read(
        self, query: bytes, *, reads: Iterable[bytes] = (), stale: bool = False, retry_s: float | None = None
    ) -> bytes: ...

    @blocks_on(Replica.read)
    def read[T](
        self,
        query: Callable[[Any], T] | bytes,
        *,
        reads: Iterable[bytes] = (),
        stale: bool = False,
        retry_s: float | None = None,
    ) -> T | bytes:
        """As `Replica.read`."""
        if callable(query):
            # Unwrap the outcome here, not in the bridge, which would raise a returned exception, or end at SystemExit.
            read = FunctionRead(query, reads)
            self._bridge.block(self._replica._function_reads.make, read, stale, retry_s)
            return read.result()
        ask = partial(self._replica.read, query, reads=reads, stale=stale, retry_s=retry_s)
        result: bytes = self._bridge.block(ask)
        return result

    def session(self, *, fifo: bool = False, resume: tuple[str, int] | None = None, close: bool = True) -> SyncSession:
        """As `Replica.session`."""
        return SyncSession(self._replica.session(fifo=fifo, resume=resume, close=close), self._bridge, self._run)

    def log(
        self, after: str = "", *, key: bytes | None = None, follow: bool = True, refused: bool = False
    ) -> SyncLogReader:
        """As `Replica.log`."""
        reader = self._replica.log(after, key=key, follow=follow, refused=refused)
        return SyncLogReader(reader, self._bridge, is_awaited=self._run != self._bridge.block)

    @property
    def cluster_version(self) -> int:
        """As `Replica.cluster_version`."""
        return _in_thread(self._bridge, lambda: self._replica.cluster_version)

    @property
    def version_in_force(self) -> int:
        """As `Replica.version_in_force`."""
        return _in_thread(self._bridge, lambda: self._replica.version_in_force)

    @property
    def incarnation(self) -> int:
        """As `Replica.incarnation`."""
        return _in_thread(self._bridge, lambda: self._replica.incarnation)

    propose = _waiting(Replica.propose)
    append = _waiting(Replica.append)
    position = _waiting(Replica.position)
    barrier = _waiting(Replica.barrier)
    snapshot = _waiting(Replica.snapshot)
    serve_forever = _waiting(Replica.serve_forever)
    add_members = _waiting(Replica.add_members)
    remove_members = _waiting(Replica.remove_members)
    replace_member = _waiting(Replica.replace_member)
    switch_protocol = _waiting(Replica.switch_protocol)
    local_reads = _waiting(Replica.local_reads)
    settle = _waiting(Replica.settle)
    backup = _waiting(Replica.backup)
    position_of = _immediate(Replica.position_of)
    _executed_position = _immediate(Replica._executed_position)
    status = _immediate(Replica.status)
    finish_upgrade = _immediate(Replica.finish_upgrade)
    members = _immediate(Replica.members)
    export = _immediate(Replica.export)
    scrub = _immediate(Replica.scrub)
    token_base = _immediate(Replica.token_base)
    reset_stats = _immediate(Replica.reset_stats)
    prometheus = _immediate(Replica.prometheus)


class _AsyncioReplica(SyncReplica):
    """The handle for asyncio. Its methods return awaitables, which `__wrapped__` shows to FastAPI and `mock`."""

    @wraps(Replica.read)
    async def read(  # type: ignore[override]
        self, query: Any, *, reads: Iterable[bytes] = (), stale: bool = False, retry_s: float | None = None
    ) -> Any:
        if callable(query):
            read = FunctionRead(query, reads)
            await self._bridge.wait(self._replica._function_reads.make, read, stale, retry_s)
            return read.result()
        return await self._bridge.wait(partial(self._replica.read, query, reads=reads, stale=stale, retry_s=retry_s))


for _name, _method in vars(Replica).items():
    _is_forwarded = hasattr(vars(SyncReplica).get(_name), "__wrapped__") and _name not in vars(_AsyncioReplica)
    if iscoroutinefunction(_method) and _is_forwarded:
        setattr(_AsyncioReplica, _name, wraps(_method)(_waiting(_method)))


def asyncio_replica(replica: Replica, bridge: Bridge[Any]) -> Replica:
    """Return a handle with the documented methods of `Replica`, for tasks of asyncio."""
    return cast(Replica, _AsyncioReplica(replica, bridge, cast(_Run, bridge.wait)))


class SyncSession:
    """As `Session`, and the context manager that opens it."""

    def __init__(self, opening: AbstractAsyncContextManager[Session], bridge: Bridge[Any], run: _Run) -> None:
        self._opening = opening
        self._bridge = bridge
        self._run = run

    def __enter__(self) -> Self:
        self._session = self._bridge.block(self._opening.__aenter__)
        return self

    def __exit__(self, kind: type[BaseException] | None = None, *exception: object) -> None:
        with suppress(Rejected, Unknown):  # the replica has ended, and the session will expire
            self._bridge.block(self._opening.__aexit__, kind, None, None)

    async def __aenter__(self) -> Self:
        self._session = await self._bridge.wait(self._opening.__aenter__)
        return self

    async def __aexit__(self, kind: type[BaseException] | None = None, *exception: object) -> None:
        with suppress(Rejected, Unknown):
            await self._bridge.wait(self._opening.__aexit__, kind, None, None)

    @property
    def id(self) -> str:
        """As `Session.id`."""
        return self._session.id

    def take(self) -> int:
        """As `Session.take`."""
        return _in_thread(self._bridge, self._session.take)

    def propose(
        self, command: bytes, *, reads: Iterable[bytes] = (), writes: Iterable[bytes] = (), number: int
    ) -> bytes:
        """As `Session.propose`."""
        call = partial(self._session.propose, command, reads=reads, writes=writes, number=number)
        if self._run != self._bridge.block:
            return cast(bytes, self._await_attempt(call, number))
        with self._attempt(number):
            return self._bridge.block(call)

    async def _await_attempt(self, call: Callable[[], Awaitable[bytes]], number: int) -> bytes:
        """Close the number only once this task has the outcome, so that a retry after a cancellation still gets it."""
        self._session._awaits_receipt, has_outcome = True, False
        try:
            with self._attempt(number):
                result, has_outcome = await self._bridge.wait(call), True
        except Refused, NumberUsed:
            has_outcome = True
            raise
        finally:
            if has_outcome:
                self.give_up(number)
        return result

    @contextmanager
    def _attempt(self, number: int) -> Iterator[None]:
        """Apply the session's rules for Rejected to a call that the bridge rejects because the replica has stopped."""
        try:
            yield
        except Rejected as error:
            if error.reason != "closed":
                raise
            raise outcome_of_rejected(self._session, number, error) from None

    def give_up(self, number: int) -> None:
        """As `Session.give_up`."""
        self._bridge.soon(self._session.give_up, number)
