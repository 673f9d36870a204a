"""FastAPI and `mock` follow `__wrapped__` to decide whether they await a method of a handle."""

import asyncio
import inspect
import typing

import pytest

import epaxos
from tests.support.backups import configure as configure


@pytest.mark.parametrize("kind", [epaxos.SyncReplica, epaxos.SyncClient, epaxos.SqlHandle])
def test_blocking_methods_do_not_pass_for_coroutine_functions(kind):
    for name, method in inspect.getmembers(kind, inspect.isfunction):
        assert not inspect.iscoroutinefunction(inspect.unwrap(method)), name


def test_blocking_methods_keep_their_signature_and_annotations():
    assert inspect.signature(epaxos.SyncReplica.propose) == inspect.signature(epaxos.Replica.propose)
    assert typing.get_type_hints(epaxos.SyncReplica.snapshot)["return"] is epaxos.Snapshot


def test_asyncio_methods_pass_for_coroutine_functions(configure):
    async def main():
        async with epaxos.open_replica(configure(1), "CA", data="data") as replica:
            assert inspect.iscoroutinefunction(inspect.unwrap(replica.barrier))
            await replica.barrier()

    asyncio.run(main())
