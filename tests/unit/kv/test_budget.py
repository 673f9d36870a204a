"""The budget of commands, and the results that depend on the version of a batch."""

import tracemalloc
from typing import Any

import pytest

from epaxos.kv.keyspace import budget
from tests.search.fuzz.commands import OVER, TOO_MUCH, check, words_of
from tests.support.kv import Machine, both
from tests.support.kv_budget import ask, batch


def refused(replies: list[Any]) -> list[bool]:
    return [isinstance(reply, Exception) and "over budget" in str(reply) for reply in replies]


@pytest.mark.parametrize("data", TOO_MUCH, ids=lambda data: data.splitlines()[-1][:24].decode())
def test_a_command_over_the_budget_is_refused_and_changes_nothing(data: bytes) -> None:
    *earlier, last = check(data)
    assert last.startswith(OVER) and not any(reply.startswith(b"-") for reply in earlier)


@both
def test_a_large_reply_is_refused_before_it_is_built(machine: Machine) -> None:
    kv = machine()
    ask(kv, "setrange k 900000 x")
    tracemalloc.start()
    try:
        assert refused(ask(kv, "mget k#200")) == [True]
        assert tracemalloc.get_traced_memory()[1] < 900_000
    finally:
        tracemalloc.stop()


def test_the_commands_of_a_transaction_share_one_budget() -> None:
    reply = check(b"set k a^30000\nmulti\nget k\nget k\nget k\nincr n\nexec")[-1]
    assert reply.startswith(OVER)
    assert check(b"set k a^30000\nmulti\nget k\nget k\nincr n\nexec")[-1].endswith(b":1\r\n")


@both
def test_a_batch_is_bounded_alike_with_and_without_replies(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "BATCH_BYTES", 100_000)
    lines = [
        *(f"setrange {key} 40000 x" for key in "abc"),
        *["get a"] * 3,
        *(f"getset a {value}^40000" for value in "xyz"),
        *("setbit small 99 1", "get small"),
    ]
    kv, silent = machine(), machine()
    assert refused(ask(kv, *lines)) == [False, False, True] * 3 + [False] * 2
    silent.apply_batch(batch(*lines), ())
    assert silent.digest() == kv.digest()
    assert ask(kv, "get a") == [b"y" * 40_000]
    assert not any(refused(ask(machine(), *lines, version=2)))


@both
@pytest.mark.parametrize("version", [2, 3])
def test_a_stream_id_with_many_digits_is_an_error(machine: Machine, version: int) -> None:
    found = ask(machine(), "xadd s 1^4301 f v", "xrange s - 0^5000", "xread streams s 9^9999", version=version)
    assert all("Invalid stream ID" in str(reply) for reply in found)


@both
def test_batches_below_version_3_keep_their_results(machine: Machine) -> None:
    kv = machine()
    ask(kv, "sadd s %300", "zadd z 2 a 1 b")
    found = ask(kv, "srandmember s", "zrandmember z -3", "spop s 2", "sscan s 7 count 1", version=2)
    assert found == [b"0", [b"b", b"a", b"b"], [b"0", b"1"], [b"0", words_of(b"%300")[2:]]]
    assert set(ask(kv, *["randomkey"] * 20, version=2)) == set(ask(kv, "scan 0 count 1")[0][1])


def test_arithmetic_on_long_numbers_counts_as_work() -> None:
    assert OVER in check(b"multi\n" + b"incrbyfloat k 1e4000\n" * 4 + b"exec")[-1]
    assert OVER not in check(b"multi\n" + b"incrbyfloat k 0.1\n" * 16 + b"exec")[-1]
