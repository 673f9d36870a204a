"""The handle of a replica that runs in a thread of its own, for programs with threads or asyncio.

Both use the same classes. They differ in `run`, which returns either the result of a call or a coroutine for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol as Interface, Self, TypeVar, cast

import trio

from epaxos.engine.apply.applied_log import LogEntry
from epaxos.errors import EpaxosError, Rejected, Unknown
from epaxos.membership.lease_change import Prefixes
from epaxos.membership.plan import TIMEOUT_S
from epaxos.replica import Replica
from epaxos.runtime.bridge import Bridge
from epaxos.sessions.session import Session
from epaxos.shell.consumer import LogReader, Snapshot

T = TypeVar("T")


class _Run(Interface):
    def __call__(self, what: Callable[..., Awaitable[T]], *args: Any) -> T: ...


def _in_thread(bridge: Bridge[Any], function: Callable[[], T]) -> T:
    """Call a function that does not wait, in the thread of the replica."""

    async def call() -> T:
        return function()

    return bridge.block(call)


class SyncReplica:
    """A running replica whose methods block, made by `with open_replica(…)`. It may be used from many threads."""

    def __init__(self, replica: Replica, bridge: Bridge[Any], run: _Run | None = None) -> None:
        self.name = replica.name
        self.config = replica.config
        self._replica = replica
        self._bridge = bridge
        self._run: _Run = run or bridge.block

    def propose(self, command: bytes, *, reads: Iterable[bytes] = (), writes: Iterable[bytes] = ()) -> bytes:
        """As `Replica.propose`."""
        return self._run(partial(self._replica.propose, command, reads=reads, writes=writes))

    def propose_many(self, commands: Iterable[tuple[bytes, Iterable[bytes]]]) -> list[bytes | EpaxosError]:
        """As `Replica.propose_many`."""
        return self._run(self._replica.propose_many, list(commands))

    def append(self, payload: bytes, *, key: bytes | None = None) -> None:
        """As `Replica.append`."""
        return self._run(partial(self._replica.append, payload, key=key))

    def read(self, query: bytes, *, reads: Iterable[bytes] = (), stale: bool = False) -> bytes:
        """As `Replica.read`."""
        return self._run(partial(self._replica.read, query, reads=reads, stale=stale))

    def barrier(self) -> None:
        """As `Replica.barrier`."""
        return self._run(self._replica.barrier)

    def session(self, *, fifo: bool = False, resume: tuple[str, int] | None = None, close: bool = True) -> SyncSession:
        """As `Replica.session`."""
        return SyncSession(self._replica.session(fifo=fifo, resume=resume, close=close), self._bridge, self._run)

    def log(self, after: int = 0, *, checkpoint: int | None = None, of: str | None = None) -> Iterator[LogEntry]:
        """As `Replica.log`."""
        return _Entries(cast(LogReader, self._replica.log(after, checkpoint=checkpoint, of=of)), self._bridge)

    @property
    def log_id(self) -> str:
        """As `Replica.log_id`."""
        return self._replica.log_id

    @property
    def cursor(self) -> int:
        """As `Replica.cursor`."""
        return _in_thread(self._bridge, lambda: self._replica.cursor)

    def snapshot(self, *, fresh: bool = False) -> Snapshot:
        """As `Replica.snapshot`."""
        return self._run(partial(self._replica.snapshot, fresh=fresh))

    def serve_forever(self) -> None:
        """As `Replica.serve_forever`."""
        return self._run(self._replica.serve_forever)

    def status(self) -> dict[str, Any]:
        """As `Replica.status`."""
        return _in_thread(self._bridge, self._replica.status)

    @property
    def cluster_version(self) -> int:
        """As `Replica.cluster_version`."""
        return _in_thread(self._bridge, lambda: self._replica.cluster_version)

    def finish_upgrade(self, without: Collection[str] = ()) -> str:
        """As `Replica.finish_upgrade`."""
        return _in_thread(self._bridge, partial(self._replica.finish_upgrade, without))

    def members(self) -> dict[str, Any]:
        """As `Replica.members`."""
        return _in_thread(self._bridge, self._replica.members)

    def add_members(
        self,
        name: str,
        *more: str,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], object] | None = None,
        dry_run: bool = False,
    ) -> None:
        """As `Replica.add_members`."""
        call = partial(self._replica.add_members, timeout_s=timeout_s, progress=progress, dry_run=dry_run)
        return self._run(call, name, *more)

    def remove_members(self, name: str, *more: str, dry_run: bool = False) -> None:
        """As `Replica.remove_members`."""
        return self._run(partial(self._replica.remove_members, dry_run=dry_run), name, *more)

    def replace_member(
        self,
        name: str,
        successor: str | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], object] | None = None,
        dry_run: bool = False,
    ) -> None:
        """As `Replica.replace_member`."""
        call = partial(self._replica.replace_member, timeout_s=timeout_s, progress=progress, dry_run=dry_run)
        return self._run(call, name, successor)

    def switch_protocol(self, protocol: str, commit_quorum: int | None = None, *, dry_run: bool = False) -> None:
        """As `Replica.switch_protocol`."""
        return self._run(partial(self._replica.switch_protocol, dry_run=dry_run), protocol, commit_quorum)

    def local_reads(
        self,
        prefixes: Prefixes,
        *,
        at: str | Iterable[str] = (),
        lease_ms: int | None = None,
        timeout_s: float = 30.0,
        dry_run: bool = False,
    ) -> None:
        """As `Replica.local_reads`."""
        call = partial(self._replica.local_reads, at=at, lease_ms=lease_ms, timeout_s=timeout_s, dry_run=dry_run)
        return self._run(call, prefixes)

    def settle(self) -> None:
        """As `Replica.settle`."""
        return self._run(self._replica.settle)

    def backup(self, path: str | Path, *, from_memory: bool = False) -> dict[str, Any]:
        """As `Replica.backup`."""
        return self._run(partial(self._replica.backup, from_memory=from_memory), path)

    def reset_stats(self) -> None:
        """As `Replica.reset_stats`."""
        return _in_thread(self._bridge, self._replica.reset_stats)

    def prometheus(self) -> str:
        """As `Replica.prometheus`."""
        return _in_thread(self._bridge, self._replica.prometheus)


def asyncio_replica(replica: Replica, bridge: Bridge[Any]) -> Replica:
    """Return a handle with the documented methods of `Replica`, for tasks of asyncio."""
    return cast(Replica, SyncReplica(replica, bridge, cast(_Run, bridge.wait)))


class SyncSession:
    """As `Session`, and the context manager that opens it."""

    def __init__(self, opening: AbstractAsyncContextManager[Session], bridge: Bridge[Any], run: _Run) -> None:
        self._opening = opening
        self._bridge = bridge
        self._run = run

    def __enter__(self) -> Self:
        self._session = self._bridge.block(self._opening.__aenter__)
        return self

    def __exit__(self, *exception: object) -> None:
        with suppress(Rejected, Unknown):  # the replica has ended, and the session will expire
            self._bridge.block(self._opening.__aexit__, None, None, None)

    async def __aenter__(self) -> Self:
        self._session = await self._bridge.wait(self._opening.__aenter__)
        return self

    async def __aexit__(self, *exception: object) -> None:
        with suppress(Rejected, Unknown):
            await self._bridge.wait(self._opening.__aexit__, None, None, None)

    @property
    def id(self) -> str:
        """As `Session.id`."""
        return self._session.id

    @property
    def last(self) -> int:
        """As `Session.last`."""
        return self._session.last

    def take(self) -> int:
        """As `Session.take`."""
        return _in_thread(self._bridge, self._session.take)

    def propose(
        self, command: bytes, *, reads: Iterable[bytes] = (), writes: Iterable[bytes] = (), number: int | None = None
    ) -> bytes:
        """As `Session.propose`."""
        return self._run(partial(self._session.propose, command, reads=reads, writes=writes, number=number))

    def give_up(self, number: int) -> None:
        """As `Session.give_up`."""
        self._bridge.soon(self._session.give_up, number)


class _Entries:
    """The log, for `for` and `async for`. Many entries cross from the replica's thread at once."""

    def __init__(self, reader: LogReader, bridge: Bridge[Any]) -> None:
        self._reader = reader
        self._bridge = bridge
        self._ready: deque[LogEntry] = deque()
        """Filled in the replica's thread, so that a consumer that stops waiting loses nothing."""
        self._filling = trio.Lock()

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> LogEntry:
        if not self._ready:
            with self._unless_ended():
                self._bridge.block(self._fill)
        if not self._ready:
            raise StopIteration
        return self._ready.popleft()

    async def __anext__(self) -> LogEntry:
        if not self._ready:
            with self._unless_ended():
                await self._bridge.wait(self._fill)
        if not self._ready:
            raise StopAsyncIteration
        return self._ready.popleft()

    def _unless_ended(self) -> AbstractContextManager[None]:
        """The log ends with its replica. In a forked child it has not ended, but is out of reach."""
        return nullcontext() if self._bridge.is_forked else suppress(Rejected, Unknown)

    async def _fill(self) -> None:
        async with self._filling:
            if not self._ready:
                self._ready.extend(await self._reader.take())
