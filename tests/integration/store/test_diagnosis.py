"""How an operator finds a culprit: SLOWLOG, MEMORY USAGE, and the count of failed commands."""

import pytest
import trio
from trio.testing import MockClock

from epaxos.command import WHOLE, Entry
from epaxos.kv import slow_log
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.server.transaction import MAX_WATCHED
from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.gateway import Site, ask, expect, open_sites, receive, words

pytestmark = pytest.mark.trio

SLOW = "for~i=1,30000~do~redis.sha1hex(i)~end"
"""A script of far more than 10 ms."""


async def test_the_slow_log_names_a_slow_script_with_its_keys(nursery: trio.Nursery) -> None:
    ask = await Site(nursery).log_in(None)
    await ask(f"eval {SLOW} 1 culprit {'x' * 200}")
    # The fake replica runs a command when it is submitted, so the gateway logs it too, as `eval`.
    ((_, _, took_us, said, address, name),) = [each for each in await ask("slowlog get") if each[3][0] == "EVAL"]
    assert took_us >= slow_log.SLOW_US and (address, name) == ("", "")
    assert said[:2] == ["EVAL", SLOW.replace("~", " ")] and said[-2:] == ["culprit", "x" * 128 + "... (72 more bytes)"]
    assert await ask("slowlog len") == len(await ask("slowlog get -1")) > 0
    for wrong in ("slowlog", "slowlog get -2", "slowlog get x", "slowlog get 1 2", "slowlog odd"):
        assert await ask(wrong) == "ERR", wrong
    assert [await ask("slowlog reset"), await ask("slowlog get")] == ["OK", []]


async def test_the_slow_log_is_bounded_and_takes_any_command() -> None:
    log = slow_log.SlowLog()
    for op in range(256):
        log.add((Entry(op, WHOLE, b"", b"\xff"),), 10_000)
    log.add(tuple(Entry(Op.DEL, 0, b"%d" % key, b"") for key in range(100)), 10_000)
    assert len(log.entries) == slow_log.ENTRIES_MAX
    assert log.entries[0].words[-2:] == [b"29", b"... (70 more arguments)"]


@pytest.mark.parametrize("write", ["append k V", "hset k N V", "sadd k NV", "rpush k V", "zadd k 1 NV", "xadd k * f V"])
async def test_the_usage_of_a_key_follows_its_contents(nursery: trio.Nursery, write: str) -> None:
    ask = await Site(nursery).log_in(None)
    assert await ask("memory usage k") is None
    for number in range(20):
        await ask(write.replace("N", str(number)).replace("V", "v" * 5_000))
    for options in ("", "samples 0", "samples 1"):
        assert 100_000 < await ask(f"memory usage k {options}") < 110_000


async def test_a_wrong_call_of_memory_is_refused(nursery: trio.Nursery) -> None:
    ask = await Site(nursery).log_in(None)
    for wrong in ("", "usage", "usage k samples", "usage k samples x", "usage k samples -1", "usage k odd 1", "doctor"):
        assert await ask(f"memory {wrong}") == "ERR", wrong


async def test_the_usage_sees_the_earlier_writes_of_a_pipeline(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    async with open_sites(Config.parse(cluster_text())) as sites:
        lines = "set k v; memory usage k; del k; memory usage k"
        await expect(sites.call("CA"), lines, replies=b"+OK\r\n:154\r\n:1\r\n$-1\r\n")


async def test_commands_without_a_result_are_counted_by_reason(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    async with open_sites(Config.parse(cluster_text())) as sites:
        client, replica = sites.call("CA"), sites.cluster.replicas["CA"]
        assert await ask(client, "set k v") == b"+OK\r\n" and (await ask(client, "lpop k")).startswith(b"-WRONGTYPE")
        await sites.kill("VA")
        await sites.kill("IR")
        await trio.sleep(10)
        refusal = await ask(client, "set k v")
        await client.send_all(words("set a 1; set b 1; blpop jobs 0"))
        assert await receive(client, 3 * len(refusal)) == 3 * refusal
        assert {reason: count for reason, count in replica.status()["failed"].items() if count} == {"no_quorum": 4}
        assert 'epaxos_failed_commands_total{reason="no_quorum"} 4\n' in replica.prometheus()


async def test_a_request_above_a_limit_counts_as_failed(autojump_clock: MockClock, cluster_text: ClusterText) -> None:
    async with open_sites(Config.parse(cluster_text())) as sites:
        reply = await ask(sites.call("CA"), "watch", *(b"%d" % key for key in range(MAX_WATCHED + 1)))
        assert reply.startswith(b"-REJECTED too_large")
        assert sites.cluster.replicas["CA"].status()["failed"]["too_large"] == 1


async def test_the_slow_log_names_the_client_of_a_local_command_and_no_password(
    nursery: trio.Nursery, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(nursery)
    ask, answer = await site.log_in(None), site.gateway.answer
    await ask("client setname agent")
    with monkeypatch.context() as patch:
        patch.setattr(site.gateway, "answer", lambda *args: mock_clock.jump(0.02) or answer(*args))
        for line in ("command count", "AUTH secret", "hello 2 auth default secret"):
            await ask(line)
    assert [entry[2:] for entry in await ask("slowlog get")] == [
        [20_000, said, "", "agent"] for said in (["hello"], ["AUTH"], ["command", "count"])
    ]


async def test_the_list_counts_the_commands_and_patterns_of_a_client(nursery: trio.Nursery) -> None:
    site = Site(nursery)
    _client = await site.client("SET k v", "PING", "SUBSCRIBE c", "PSUBSCRIBE a* b* c*", "PUNSUBSCRIBE b*")
    assert {b"psub=2", b"tot-cmds=5"} <= {*(await site.ask("CLIENT LIST ID 1")).split()}
