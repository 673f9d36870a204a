"""Both sides of the bounds of the key-value store that no seed reaches."""

import pytest
import trio

from epaxos.engine.expiry.removals import UNDER_WAY_MAX, ActiveExpiry
from epaxos.kv import saved, slow_log, usage
from epaxos.kv.machine import PyKv
from epaxos.kv.scripting.scripts import MAX_SOURCE_BYTES
from epaxos.kv.server import transaction
from epaxos.node.config.limits import LimitsConfig
from epaxos.protocols.interface import NEVER
from tests.support.fake_replica import FakeReplica
from tests.support.gateway import ask as ask_gateway, connected, expect, receive, settled, words
from tests.support.kv import ask, batch
from tests.support.kv_scripts import evaluated

OK = b"+OK\r\n"


def script(source):
    (reply,) = PyKv().apply_batch(batch(evaluated(source)), [1])
    return reply


@pytest.mark.parametrize(
    ("source", "most", "complaint"),
    [
        ("return select('#', unpack({}, 1, N))", 8_000, b"too many results"),
        ("return type(cmsgpack.unpack(string.rep('\\145', N) .. '\\1'))", 1_000, b"too many nested"),
        ("return string.find('a', string.rep('b?', N))", 200, b"pattern too complex"),
        ("local t = {} for i = 1, N do t = {t} end return t", 128, b"stack limit"),
    ],
)
def test_a_script_fails_only_beyond_a_bound(source, most, complaint):
    assert not script(source.replace("N", str(most - 1))).startswith(b"-")
    assert complaint in script(source.replace("N", str(most + 1)))


def test_long_strings_match_compare_and_format_like_short_ones():
    for size in 3, 3_000:
        source = f"""local s = string.rep('a', {size})
            return {{select(2, string.find(s, '^' .. s)), s < s .. 'b' and 1, #string.format('%s', s)}}"""
        assert script(source) == b"*3\r\n:%d\r\n:1\r\n:%d\r\n" % (size, size)


def test_the_source_of_a_script_is_bounded():
    assert script("return 1".ljust(MAX_SOURCE_BYTES)) == b":1\r\n"
    assert script("return 1".ljust(MAX_SOURCE_BYTES + 1)).startswith(b"-")


def test_a_long_pattern_matches_like_a_short_one():
    for size in 3, 2_000:
        kv = PyKv()
        key = "k" * size
        assert ask(kv, f"set {key}1 v", f"set {key} v", f"keys {key}?")[-1] == b"*1\r\n$%d\r\n%b1\r\n" % (
            size + 1,
            key.encode(),
        )


def test_the_text_of_a_number_or_an_id_is_bounded():
    assert ask(PyKv(), f"incrbyfloat k {'1':0>5119}") == [b"$1\r\n1\r\n"]
    assert b"not a valid float" in ask(PyKv(), f"incrbyfloat k {'1':0>5120}")[0]
    assert ask(PyKv(), f"xadd s {'1-1':0>127} f v") == [b"$3\r\n1-1\r\n"]
    assert b"Invalid stream ID" in ask(PyKv(), f"xadd s {'1-1':0>128} f v")[0]


def test_a_snapshot_keeps_the_expiry_of_more_keys_than_one_group_has():
    kv = PyKv()
    ask(kv, *(f"set k{number} v pxat {2_000_000_000_000 + number}" for number in range(3 * saved._GROUP)))
    (loaded := PyKv()).load(kv.save())
    assert loaded.store.expires.get(b"k0") == 2_000_000_000_000
    assert len(loaded.store.expires) == 3 * saved._GROUP


def test_the_slow_log_cuts_many_words_and_long_words():
    log = slow_log.SlowLog()
    log.add_words([b"w" * 128] * 32, 1, b"", b"")
    log.add_words([b"w" * 129] * 33, 1, b"", b"")
    cut, whole = (entry[3] for entry in log.entries)
    assert whole == [b"w" * 128] * 32
    assert cut == [b"w" * 128 + b"... (1 more bytes)"] * 31 + [b"... (2 more arguments)"]


def test_memory_usage_looks_at_a_bounded_sample():
    kv = PyKv()
    ask(kv, "rpush k " + " ".join(["e"] * usage.SAMPLES_MAX + ["e" * 100_000]))
    few, most, more = (usage.usage(b"k", kv.store.values[b"k"], count) for count in (5, 1_000, 5_000))
    assert few == most == more


@pytest.mark.trio
async def test_a_transaction_has_a_bounded_number_of_commands(monkeypatch):
    monkeypatch.setattr(transaction, "MAX_QUEUED", 2)
    async with connected(FakeReplica()) as client:
        await expect(client, "multi; incr a; incr a; exec", replies=OK + b"+QUEUED\r\n" * 2 + b"*2\r\n:1\r\n:2\r\n")
        await expect(client, "multi; incr a; incr a", replies=OK + b"+QUEUED\r\n" * 2)
        assert (await ask_gateway(client, "incr a")).startswith(b"-REJECTED too_large")
        assert (await ask_gateway(client, "exec")).startswith(b"-EXECABORT")
        await expect(client, "get a", replies=b"$1\r\n2\r\n")


@pytest.mark.trio
async def test_a_connection_watches_a_bounded_number_of_keys(monkeypatch):
    monkeypatch.setattr(transaction, "MAX_WATCHED", 2)
    async with connected(FakeReplica()) as client:
        await expect(client, "watch a b", replies=OK)
        assert (await ask_gateway(client, "watch c")).startswith(b"-REJECTED too_large")


@pytest.mark.trio
async def test_only_a_connection_with_many_marks_counts_against_their_share():
    async with connected(
        FakeReplica(), LimitsConfig(pending_bytes=64 << 10, batch_bytes=32 << 10, key_bytes=1_000, value_bytes=1_000)
    ) as client:
        await expect(client, "watch a", replies=OK)
        keys = " ".join(f"{number:0100}" for number in range(100))
        assert b"watched keys may take" in await ask_gateway(client, f"watch {keys}")
        await expect(client, "watch b", replies=OK)


def test_only_a_few_removals_of_expired_keys_are_under_way():
    kv = PyKv()
    ask(kv, *(f"set {number:0100} v pxat 2000000000000" for number in range(100)))
    expiry = ActiveExpiry(secret=bytes(16), expiry=kv, most_bytes=200)
    expiry.enter(0, 1)
    removals = 0
    while expiry.wake_us != NEVER:
        removals += expiry.step(expiry.wake_us, 3_000_000_000_000) is not None
    assert removals == UNDER_WAY_MAX


@pytest.mark.trio
async def test_a_pattern_of_a_subscription_and_the_handle_of_a_session_are_bounded():
    async with connected(FakeReplica()) as client:
        answers = [await ask_gateway(client, f"epaxos session close {'h' * size}") for size in (64, 65)]
        assert answers[0] == answers[1] and answers[0].startswith(b"-")
        assert b"between two stars" in await ask_gateway(client, f"psubscribe *{'?' * 65}*")
        assert b"psubscribe" in await ask_gateway(client, f"psubscribe *{'?' * 64}*")


@pytest.mark.trio
async def test_a_client_is_not_read_while_its_unsent_replies_are_large():
    replica = FakeReplica()
    async with connected(replica, LimitsConfig(client_reply_bytes=10_000), lockstep=True) as client:
        await expect(client, (b"set", b"k", bytes(20_000)), replies=OK)
        async with trio.open_nursery() as nursery:

            async def send():
                for _ in range(10):
                    await client.send_all(words("get k"))
                    await trio.lowlevel.checkpoint()

            nursery.start_soon(send)
            await settled()
            assert replica.commands < 11
            reply = b"$20000\r\n" + bytes(20_000) + b"\r\n"
            assert await receive(client, 10 * len(reply)) == 10 * reply
