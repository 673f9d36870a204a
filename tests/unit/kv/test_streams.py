"""Streams in both versions: what needs a time, and how they are kept. `tests/e2e/test_redis.py` has their replies."""

import tracemalloc
from typing import Any

import pytest

from epaxos.errors import StorageError
from epaxos.kv.keyspace.stream import Stream
from epaxos.kv.saved import load_stream, stream_args
from tests.support.kv import Machine, both
from tests.support.kv_timed import ask

BEFORE_STREAMS = (
    b"epaxkv\x00\x02\x05\x00\x00\x00\x00\x00\x00\x00"
    b"\x01\x01\x00\x00\x00\x0a\x00\x00\x00h\x01\x00\x00\x00f\x01\x00\x00\x001"
    b"\x03\x01\x00\x00\x00\x0a\x00\x00\x00l\x01\x00\x00\x00a\x01\x00\x00\x00b"
    b"\x02\x01\x00\x00\x00\x05\x00\x00\x00m\x01\x00\x00\x00a"
    b"\x00\x01\x00\x00\x00\x01\x00\x00\x00s1"
    b"\x05\x01\x00\x00\x00\x08\x00\x00\x00s\x28\x23\x00\x00\x00\x00\x00\x00"
)
"""A state that a release without streams has saved."""


def lines(kv: Any, time_ms: int, *texts: str) -> list[str]:
    """The replies to commands of one batch of this time, each on one line."""
    return [reply.decode().replace("\r\n", " ").strip() for reply in ask(kv, time_ms, *texts)]


def ids(kv: Any, time_ms: int, *texts: str) -> list[str]:
    """The same for replies that are one string each."""
    return [line.split(" ")[-1] for line in lines(kv, time_ms, *texts)]


@both
def test_ids_have_the_time_of_the_batch_and_grow_when_it_steps_back(machine: Machine) -> None:
    kv = machine()
    assert ids(kv, 1000, "xadd s * a 1", "xadd s * a 2") == ["1000-0", "1000-1"]
    assert ids(kv, 900, "xadd s * a 3", "xadd t * a 1") == ["1000-2", "900-0"]
    assert ids(kv, 1001, "xadd s * a 4", "xadd s 1001-* a 5", "xadd s 1002-* a 6") == ["1001-0", "1001-1", "1002-0"]
    assert ids(kv, 0, "xdel s 1002-0", "xadd s * a 7") == [":1", "1002-1"]


@both
def test_idle_times_are_counted_from_the_times_of_batches(machine: Machine) -> None:
    kv = machine()
    ask(
        kv, 1000, "xadd s 1-0 a 1", "xadd s 2-0 a 2", "xgroup create s g 0", "xreadgroup group g al count 1 streams s >"
    )
    ask(kv, 1500, "xreadgroup group g bo streams s >")
    assert lines(kv, 1600, "xpending s g - + 9") == ["*2 *4 $3 1-0 $2 al :600 :1 *4 $3 2-0 $2 bo :100 :1"]
    assert lines(kv, 1600, "xpending s g idle 101 - + 9") == ["*1 *4 $3 1-0 $2 al :600 :1"]
    assert lines(kv, 900, "xpending s g - + 1") == ["*1 *4 $3 1-0 $2 al :0 :1"]
    assert lines(kv, 1600, "xinfo consumers s g") == [
        "*2 *6 $4 name $2 al $7 pending :1 $4 idle :600 *6 $4 name $2 bo $7 pending :1 $4 idle :100"
    ]
    assert lines(kv, 1600, "xautoclaim s g cy 101 0 justid") == ["*3 $3 0-0 *1 $3 1-0 *0"]
    assert lines(kv, 1700, "xclaim s g cy 0 2-0 idle 50 justid", "xclaim s g cy 0 1-0 time 7 justid") == [
        "*1 $3 2-0",
        "*1 $3 1-0",
    ]
    assert lines(kv, 1700, "xpending s g - + 9") == ["*2 *4 $3 1-0 $2 cy :1693 :1 *4 $3 2-0 $2 cy :50 :1"]


@both
def test_an_empty_stream_exists(machine: Machine) -> None:
    kv, copy = machine(), machine()
    ask(kv, 5, "xadd s 7-0 a 1", "xtrim s maxlen 0", "xgroup create new g $ mkstream")
    copy.load(kv.save())
    for each in (kv, copy):
        assert lines(each, 5, "exists s new", "type new", "xlen s", "xadd s * a 1") == [":2", "+stream", ":0", "$3 7-1"]


@both
def test_a_saved_stream_is_whole(machine: Machine) -> None:
    kv, copy = machine(), machine()
    ask(kv, 9, "xadd s 1-0 a 1", "xadd s 2-0 a 2 b 3", "xadd s 18446744073709551615-0 a 3", "xdel s 1-0")
    ask(kv, 9, "xgroup create s g 0", "xgroup create s other $ entriesread 9223372036854775807")
    ask(kv, 9, "xgroup createconsumer s g idler", "xreadgroup group g al count 1 streams s >")
    copy.load(kv.freeze())
    assert copy.digest() == kv.digest()
    whole = ["xinfo stream s full", "xinfo stream s", "xpending s g", "xreadgroup group g al streams s >"]
    assert lines(copy, 12, *whole) == lines(kv, 12, *whole)
    ask(copy, 12, "xack s g 2-0")
    assert copy.digest() != kv.digest()


@both
def test_a_state_from_before_streams_is_loaded(machine: Machine) -> None:
    kv = machine()
    kv.load([BEFORE_STREAMS])
    assert lines(kv, 1, "get s", "pexpiretime s", "hget h f", "lrange l 0 -1", "smembers m") == [
        *("$1 1", ":9000", "$1 1", "*2 $1 a $1 b", "*1 $1 a"),
    ]
    assert b"".join(kv.save()) == BEFORE_STREAMS


def test_a_malformed_stream_is_refused() -> None:
    stream = Stream()
    stream.add(1 << 64, b"*2\r\n$1\r\na\r\n$1\r\n1\r\n")
    stream.new_group(b"g", 0, None).see(b"al", 5)
    words = list(stream_args(stream))
    assert list(stream_args(load_stream(words))) == words
    for malformed in (words[:1], words[:3], words[:-1], [b"x", *words[1:]], [*words, b"more"], [b"1 2", *words[1:]]):
        with pytest.raises(StorageError):
            load_stream(malformed)


@both
@pytest.mark.thorough
def test_a_change_after_a_snapshot_copies_a_part_of_the_stream(machine: Machine) -> None:
    kv = machine()
    for first in range(1, 50_001, 1000):
        ask(kv, 1, *(f"xadd s {number} a 1" for number in range(first, first + 1000)))
    ask(kv, 1, "xgroup create s g 0", "xreadgroup group g al streams s >")
    wanted = b"".join(kv.save())
    frozen = kv.freeze()
    tracemalloc.start()
    try:
        ask(kv, 1, "xadd s 60000 a 1", "xdel s 25000", "xack s g 25001", "xtrim s minid 2")
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()
    copy = machine()
    copy.load(frozen)
    assert b"".join(copy.save()) == wanted != b"".join(kv.save())
