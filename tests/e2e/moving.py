"""A Redis server and a replica, for the tests of `epaxos import`."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.cli.importing import import_keys
from epaxos.cli.importing.redis_connection import Source
from epaxos.node.config import Config
from epaxos.runtime.terminal.console import Console
from tests.conftest import WITHIN_S
from tests.e2e.redis_pair import redis_server

DEBUG = "--enable-debug-command", "yes"


def client(port: int, **options: Any) -> redis.Redis:
    return redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=WITHIN_S, **options)


def url_of(server: redis.Redis, database: int = 0) -> str:
    return f"redis://127.0.0.1:{server.get_connection_kwargs()['port']}/{database}"


@pytest.fixture
def source(tmp_path: Path) -> Iterator[redis.Redis]:
    with redis_server(tmp_path, *DEBUG, "--proto-max-bulk-len", "64mb") as port, client(port) as server:
        yield server


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[redis.Redis]:
    async with local_cluster(ClusterSpec(names=("CA",), directory=tmp_path)) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        with client(cluster.port("CA")) as replica:
            yield replica


async def run_here(
    source: redis.Redis, folder: Path, *, as_json: bool = True, replace: bool = False, dry_run: bool = False
) -> int:
    """Import in this process, where a test can watch it."""
    choices = import_keys.Choices(b"*", b"", replace, dry_run)
    config = Config.load(folder / "cluster.toml")
    return await import_keys._run(Source.parse(url_of(source)), config, None, choices, Console(as_json))
