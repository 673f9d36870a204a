"""A replica with 2 MB of free memory refuses the commands that would not fit, and no others."""

import pytest
import trio

from epaxos.kv.machine import Kv
from epaxos.kv.server.pending import Pending
from epaxos.node.health import heap
from tests.support.cluster import quiet, running
from tests.support.gateway import Site

pytestmark = pytest.mark.trio


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(heap, "allowed", lambda _: (4_000_000, "the machine"))
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(2_000_000, 0, 0))


async def filled(cluster, nursery, command):
    """Return a client, after 20 such commands with 100 kB each."""
    await quiet(cluster)
    ask = await Site(nursery, cluster.replicas["CA"]).log_in(None)
    for number in range(20):
        await ask(f"{command} {number:0100000}")
    return ask


async def test_only_the_large_commands_of_a_pipeline_are_refused(autojump_clock, make_config, nursery):
    async with running(make_config(3), Kv) as cluster:
        ask = await filled(cluster, nursery, "zadd z 1")
        first = await ask("incr n; zunionstore t 1 z; zrangestore t z 0 0; zpopmin z 20; rename z y; copy y u; incr n")
        assert [first, *[await ask() for _ in range(6)]] == [1, "OOM", 1, "OOM", "OK", "OOM", 2]
        first = await ask("multi; zrange y 0 -1; del y; exec")
        assert [first, *[await ask() for _ in range(3)]] == ["OK", "QUEUED", "QUEUED", "OOM"]
        assert len(await ask("zpopmin y 2")) == 4
        assert await ask("zremrangebyrank y 0 -1") == 18


async def test_xreadgroup_is_estimated_after_the_xgroup_before_it(autojump_clock, make_config, nursery):
    async with running(make_config(3), Kv) as cluster:
        ask = await filled(cluster, nursery, "xadd s * f")
        for moving, expected in ("create s g $", None), ("setid s g 0", "OOM"):
            assert (await ask(f"xgroup {moving}; xreadgroup group g c streams s >"), await ask()) == ("OK", expected)
        assert await ask("xreadgroup group g c block 0 streams s >") == "OOM"
        assert len((await ask("xreadgroup group g c count 2 streams s >"))[0][1]) == 2


@pytest.mark.parametrize("how", ["quorum", "stale", "leased"])
async def test_a_read_of_a_whole_key_is_refused(autojump_clock, make_config, nursery, how):
    async with running(make_config(3), Kv) as cluster:
        ask = await filled(cluster, nursery, "append k")
        if how == "stale":
            assert await ask("readonly") == "OK"
        if how == "leased":
            await cluster.replicas["CA"].local_reads([""])
            await ask("strlen k")
            await trio.sleep(5)
        began = trio.current_time()
        assert await ask("getrange k 0 1") == "00"
        assert (trio.current_time() - began < 0.005) == (how != "quorum")
        assert await ask("get k") == "OOM"


async def test_pipelined_pops_are_answered_in_batches_that_fit(autojump_clock, make_config, nursery, monkeypatch):
    sizes, reply = [], Pending.reply
    monkeypatch.setattr(Pending, "reply", lambda *args: (sizes.append(len(args[-1])), reply(*args)))
    async with running(make_config(3), Kv) as cluster:
        ask = await filled(cluster, nursery, "rpush k")
        found = [await ask("; ".join(["lpop k"] * 20)), *[await ask() for _ in range(19)]]
        assert [int(each[-2:]) for each in found] == list(range(20))
        assert max(sizes) < 500_000


@pytest.mark.parametrize(("write", "read"), [("set k", "get k"), ("hset k f", "hget k f")])
async def test_a_readonly_pipeline_gets_the_replies_that_fit(autojump_clock, make_config, nursery, write, read):
    async with running(make_config(3), Kv) as cluster:
        ask = await filled(cluster, nursery, write)
        assert await ask("readonly") == "OK"
        found = [await ask("; ".join([read, "exists k"] * 20)), *[await ask() for _ in range(39)]]
        assert found[1::2] == [1] * 20
        assert [each[-3:] for each in found[::2]] == ["019"] * 5 + ["OOM"] * 15
