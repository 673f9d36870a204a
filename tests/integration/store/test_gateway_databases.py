"""A connection whose SELECT was refused reaches no key."""

import pytest
import trio

from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.fake_replica import FakeReplica
from tests.support.gateway import USERS, Site

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("select", ["select 1", "SELECT -1", "select x", "select 99999999999", "select", "select 1 2"])
@pytest.mark.parametrize("way_back", ["select 0", "reset"])
async def test_no_command_on_keys_runs_after_a_refused_select(
    nursery: trio.Nursery, select: str, way_back: str
) -> None:
    site = Site(nursery)
    ask = await site.log_in(None)
    session = await ask("epaxos session open")
    assert await ask("set k 1") == "OK"
    submitted = len(site.replica.submitted)
    assert [await ask(f"{select}; flushdb"), await ask()] == ["ERR", "ERR"]
    for line in (
        *("get k", "blpop jobs 0", "watch k", "eval return~1 0", "eval_ro return~1 0", f"evalsha {'a' * 40} 0"),
        *("epaxos stale get k", f"epaxos call {session} 1 0 del k"),
    ):
        assert await ask(line) == "ERR", line
    assert [await ask(line) for line in ("multi", "del k", "exec")] == ["OK", "ERR", "EXECABORT"]
    assert len(site.replica.submitted) == submitted
    assert [await ask("del k; publish news 1; del k; ping")] + [await ask() for _ in range(3)] == [
        "ERR",
        0,
        "ERR",
        "PONG",
    ]
    await ask(way_back)
    assert await ask("get k") == "1"


async def test_a_refused_select_aborts_its_transaction(nursery: trio.Nursery) -> None:
    site = Site(nursery)
    ask = await site.log_in(None)
    replies = [await ask("multi; set k 1; select 1; exec; get k")] + [await ask() for _ in range(4)]
    assert replies == ["OK", "QUEUED", "ERR", "EXECABORT", "ERR"]
    assert not site.attempts


async def test_the_errors_advise_a_key_prefix(nursery: trio.Nursery) -> None:
    stream = await Site(nursery).client("SELECT 1", "GET k")
    first, second = (await stream.receive_some()).splitlines()
    assert first.startswith(b"-ERR DB index is out of range") and b"key prefix" in first
    assert b"SELECT 0" in second and b"key prefix" in second


async def test_a_login_does_not_bring_the_keys_back(nursery: trio.Nursery, cluster_text: ClusterText) -> None:
    ask = await Site(nursery, FakeReplica(config=Config.parse(cluster_text(3) + USERS))).log_in(None)
    assert [await ask(line) for line in ("select 1", "auth root root-word", "flushdb")] == ["NOAUTH", "OK", "ERR"]
