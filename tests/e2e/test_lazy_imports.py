"""The store serves in processes whose imports are all lazy. pytest itself does not run in that mode."""

from contextlib import AsyncExitStack

import pytest

from epaxos import Client
from epaxos.bench.harness.ports import free_ports
from tests.support.processes import epaxos, running
from tests.support.pythons import needs_3_15

pytestmark = [pytest.mark.e2e, pytest.mark.trio, needs_3_15]

REPLIES = {
    "MSET a 1 b 2": b"OK",
    "INCR a": 2,
    "EXPIRE b 1000": 1,
    "HSET hash field value": 1,
    "RPUSH list x": 1,
    "BLPOP list 1": [b"list", b"x"],
    "SADD set x": 1,
    "ZADD zset 1 x": 1,
    "ZUNIONSTORE both 1 zset": 1,
    "XADD stream 1-1 field value": b"1-1",
    "EVAL return(redis.call('get',KEYS[1])) 1 a": b"2",
}


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_store_takes_each_kind_of_command_and_replays_them(tmp_path, cluster_text, monkeypatch, protocol):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    file = tmp_path / "cluster.toml"
    file.write_text(f'protocol = "{protocol}"\n{cluster_text(2, ports=free_ports(4))}')
    for replies in REPLIES, {"GET a": b"2", "XLEN stream": 1}:
        async with AsyncExitStack() as stack:
            for name in "CA", "VA":
                await stack.enter_async_context(running(tmp_path, "-m", "epaxos", "replica", name, "--data", name))
            assert (done := await epaxos(tmp_path, "status", "--wait", "300")).code == 0, done
            async with Client(file, retry_ms=0) as client:
                assert {command: await client.execute(*command.split()) for command in replies} == replies
