"""`replicate`: the handle through which a program calls a replicated object."""

from __future__ import annotations

import functools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, TypeVar, cast, overload

from epaxos.config import Config
from epaxos.embedding.caller import Caller
from epaxos.embedding.context import Opening
from epaxos.embedding.foreign import SyncReplica, asyncio_replica
from epaxos.embedding.grouping import Grouping
from epaxos.embedding.machine import ObjectMachine, result_of
from epaxos.embedding.method import Method
from epaxos.embedding.opening import open_replica
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import Schema, schema_of
from epaxos.embedding.values import SCALARS
from epaxos.membership.role import READ_REPLICA
from epaxos.net.tcp import Network
from epaxos.observe.log import Log
from epaxos.replica import Replica
from epaxos.runtime.bridge import Bridge
from epaxos.storage.interface import Volume

T = TypeVar("T", bound=Replicated)

_REPLICA: Final = "__replica__"


class Proxy:
    """Has the replicated methods of a class, and none of its state."""

    def __init__(self, schema: Schema, replica: Replica | SyncReplica, bind: Callable[[Method], Any]) -> None:
        vars(self).update({name: bind(method) for name, method in schema.methods.items()}, **{_REPLICA: replica})

    def __getattr__(self, name: str) -> Callable[..., Any]:
        raise AttributeError(f"{name!r} is no replicated method: reach the state by one with `@epaxos.reads`")

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name!r} cannot be assigned: change the state by a method with `@epaxos.writes`")


def replicate(
    cls: type[T],
    config: Config | str | Path,
    name: str,
    *,
    data: str | Path | Volume,
    timeout_s: float = 30.0,
    admin: bool = True,
    join: bool = False,
    read_replica: bool = False,
    source: str | None = None,
    ignore_snapshot: bool = False,
    log: Log | logging.Logger | None = None,
    network: Network | None = None,
) -> Opening[T, Proxy]:
    """Run the replica `name` of an object of `cls` for a block, which gets a handle with the marked methods.

    With `with` its calls block, and may come from many threads. With `async with`, under asyncio or trio, they are
    awaited. A call takes effect once, and returns or raises as its method does. It is retried for `timeout_s`; then it
    raises Rejected if it had no effect, or Unknown. The other arguments and errors are those of `open_replica`.

    At a `read_replica`, methods that read see the local state, which may be stale by any time. Methods that write raise
    Rejected.
    """
    schema = schema_of(cls)
    if not (isinstance(timeout_s, int | float) and timeout_s > 0):
        raise ValueError(f"timeout_s is a number of seconds above 0, not {timeout_s!r}")

    @asynccontextmanager
    async def opening() -> AsyncIterator[Caller]:
        factory = functools.partial(ObjectMachine, cls)
        async with open_replica(
            config,
            name,
            factory,
            data=data,
            admin=admin,
            join=join,
            read_replica=read_replica,
            source=source,
            ignore_snapshot=ignore_snapshot,
            log=log,
            network=network,
        ) as replica:
            caller = Caller(replica, timeout_s, reads_stale=replica.status()["role"] == READ_REPLICA)
            yield caller
            await caller.close()

    return Opening(
        opening,
        for_trio=lambda caller: _awaited(schema, caller.replica, caller.ask_one),
        for_asyncio=lambda bridge: _awaited(
            schema, asyncio_replica(bridge.opened.result().replica, bridge), Grouping(bridge).put
        ),
        for_threads=lambda bridge: cast(T, _blocking(schema, bridge)),
    )


def _awaited(schema: Schema, replica: Replica, ask: Callable[[bytes, list[bytes], bool], Awaitable[Any]]) -> Proxy:
    def bind(method: Method) -> Any:
        async def call(*args: Any, **kwargs: Any) -> Any:
            data, keys = method.encode(args, kwargs)
            outcome = await ask(data, keys, method.writes)
            return outcome if type(outcome) in SCALARS else result_of(schema.codec, outcome)

        call.__qualname__ = method.function.__qualname__
        return call

    return Proxy(schema, replica, bind)


def _blocking(schema: Schema, bridge: Bridge[Caller]) -> Proxy:
    caller = bridge.opened.result()

    def call(method: Method, /, *args: Any, **kwargs: Any) -> Any:
        return result_of(schema.codec, bridge.block(caller.ask_one, *method.encode(args, kwargs), method.writes))

    return Proxy(schema, SyncReplica(caller.replica, bridge), lambda method: functools.partial(call, method))


@overload
def replica_of(handle: Replicated) -> SyncReplica: ...
@overload
def replica_of(handle: Proxy) -> Replica: ...
def replica_of(handle: Replicated | Proxy) -> SyncReplica | Replica:
    """Return the replica of a handle that `replicate` gave, for its `log`, `snapshot`, `status` and `serve_forever`."""
    if not isinstance(handle, Proxy):
        raise TypeError(f"expected the handle that the block of `replicate` gets, not {handle!r}")
    return cast(SyncReplica | Replica, vars(handle)[_REPLICA])
