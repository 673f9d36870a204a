"""From version 14 on: all commands count against the room of their batch, and a full store weighs its scripts."""

import pytest

from epaxos.command import DISK_FULL, MEMORY_FULL, ROOM_SINCE, TRIES_SINCE, Allowance, whole
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES
from tests.support.kv import both
from tests.support.kv_allowed import AMPLE, FIRST_TRY, MIB, batch, run, transaction
from tests.support.kv_scripts import evaluated

ROOM = Allowance(10 * MIB)


def with_string(machine, size_bytes=MIB):
    run(kv := machine(), f"setrange k {size_bytes - 1} x", allowance=None)
    return kv


def codes(replies):
    return [each[:4] if each.startswith(b"-") else each[:1] for each in replies]


@both
def test_the_replies_of_a_transaction_share_the_room(machine):
    kv = with_string(machine)
    assert codes(run(kv, transaction("incr n", *["get k"] * 3), allowance=ROOM)) == [b"*"]
    refused = transaction("incr n", *["get k"] * 4)
    assert codes(run(kv, refused, allowance=ROOM)) == [b"-OOM"]
    kv.apply_batch(batch(refused).allowing(ROOM), ())
    assert kv.get(b"n") == b"1", "a replica that needs no reply refuses it too"
    assert codes(run(kv, refused, allowance=ROOM, version=TRIES_SINCE)) == [b"*"]


@both
def test_long_replies_share_the_room_of_their_batch_and_short_ones_need_none(machine):
    """Some replicas skip reads, so those take nothing from writes."""
    kv = with_string(machine)
    run(kv, "set short " + "x" * 30_000)
    found = run(kv, *["get k"] * 4, "get short", *["getex k persist"] * 4, "getdel k", "getdel short", allowance=ROOM)
    assert codes(found) == [*[b"$"] * 3, b"-OOM", b"$", *[b"$"] * 3, b"-OOM", b"-OOM", b"$"] and len(kv) == 1


@both
@pytest.mark.parametrize("line", ["copy k t#", "setrange t# 1048575 x", "setbit t# 8388607 1"])
def test_new_data_fails_only_with_a_whole_allowance_to_itself(machine, line):
    kv = with_string(machine)
    lines = [line.replace("#", str(at)) for at in range(3)]
    assert run(kv, lines[0], "incr n", allowance=FIRST_TRY) == [b"", b""]
    assert codes(run(kv, *lines, allowance=Allowance(10 * MIB, 5 * MIB // 2))) == [b":", b":", b""]
    assert codes(run(kv, lines[2], "incr n", allowance=Allowance(10 * MIB, MIB // 2))) == [b"-OOM", b":"]


@both
def test_a_script_and_the_other_commands_of_its_transaction_share_the_room(machine):
    kv = with_string(machine, 4 * MIB)
    room = Allowance(20 * MIB, 20 * MIB)
    script = evaluated("local s = string.rep('x', 4.5e6) redis.call('SET', KEYS[1], 1) return 1", b"t")
    keeping = evaluated("return redis.call('SETRANGE', KEYS[1], 3e6, 'x')", b"u")
    assert codes(run(kv, transaction("get k"), transaction(script), allowance=room)) == [b"*", b"*"]
    assert b"memory" in run(kv, transaction("get k", script), allowance=room)[0]
    assert b"memory" in run(kv, transaction(keeping, "get k", "getrange k 0 2000000"), allowance=room)[0]
    assert codes(run(kv, transaction("get k", "getrange k 0 2000000"), allowance=room)) == [b"*"]


@both
@pytest.mark.parametrize("last", [evaluated("return #string.rep('x', 5e6)", b"k"), "getex k persist"])
def test_a_write_is_postponed_if_the_replies_of_earlier_scripts_have_taken_its_room(machine, last):
    """This is the second try of a sole voter. No estimate has foreseen these replies."""
    kv, retried = with_string(machine, 2 * MIB), Allowance(40 * MIB, 20 * MIB)
    earlier = [evaluated("return string.rep('x', 2^20)", b"k")] * 12
    assert codes(run(kv, *earlier, last, allowance=retried)) == [*[b"$"] * 12, b""]
    assert codes(run(kv, last, allowance=retried)) in ([b":"], [b"$"])


@both
def test_the_edits_of_long_strings_in_a_transaction_take_no_room(machine):
    kv = with_string(machine, 20 * MIB)
    assert codes(run(kv, transaction("append k x", "getrange k 0 1"), allowance=ROOM)) == [b"*"]


@both
@pytest.mark.parametrize("version", [TRIES_SINCE, ROOM_SINCE])
def test_the_bound_of_a_string_undoes_simple_commands_from_version_14_on(machine, version):
    kv = with_string(machine, MAX_VALUE_BYTES)
    commands = transaction("incr n", "append k x", "incr n"), f"getbit k {8 * MAX_VALUE_BYTES}"
    found = run(kv, *commands, allowance=AMPLE, version=version)
    is_older = version < ROOM_SINCE
    assert (codes(found), kv.get(b"n")) == (([b"*", b"-ERR"], b"2") if is_older else ([b"-ERR", b":"], None))


@both
@pytest.mark.parametrize(("offset", "kept"), [((1 << 29) - 1, None), (1 << 29, b"1")])
def test_the_bound_of_a_string_undoes_nothing_where_redis_fails_too(machine, offset, kept):
    run(kv := machine(), transaction("incr n", f"setrange k {offset} x"))
    assert kv.get(b"n") == kept


@both
@pytest.mark.parametrize(
    "statement",
    [
        f"redis.call('SETRANGE', 'k', {MAX_VALUE_BYTES}, 'x')",
        "redis.call('SET', string.rep('k', 7e4), 1)",
        "string.find('a', string.rep('a?', 201))",
        "local t = {} for _ = 1, 200 do t = {t} end return t",
    ],
)
@pytest.mark.parametrize(("version", "kept"), [(TRIES_SINCE, b"1"), (ROOM_SINCE, None)])
def test_a_fixed_bound_undoes_a_script_from_version_14_on(machine, statement, version, kept):
    script = whole(evaluated(f"redis.call('INCR', 'n') {statement}"))
    assert run(kv := machine(), script, allowance=AMPLE, version=version)[0].startswith(b"-")
    assert kv.get(b"n") == kept


def when_full(kv, source, allowance=FIRST_TRY, flag=MEMORY_FULL):
    made = batch(whole(evaluated(f"local call = redis.call {source} return 1"))).when_full(flag)
    return kv.apply_batch(made.allowing(allowance) if allowance else made, [1])[0]


def filled(machine):
    job = "hset job " + " ".join(f"field{at} {'x' * 100}" for at in range(5))
    run(kv := machine(), job, "set small 1", "sadd set 1 2", "xadd events 1 f v", "xgroup create events g 0")
    return kv


@both
@pytest.mark.parametrize("allowance", [FIRST_TRY, AMPLE, None])
@pytest.mark.parametrize(
    "source",
    [
        "call('HGETALL', 'job')",
        "call('PEXPIRE', 'small', 100)",
        "call('DEL', 'job') call('XADD', 'events', '*', 'event', 'removed')",
        "call('DEL', 'job') call('SET', 'job', string.rep('x', 1000))",
        "call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 'events', '>')",
        "redis.pcall('LPUSH', 'job', 1)",
    ],
)
def test_a_full_store_keeps_a_script_that_has_not_grown(machine, allowance, source):
    assert when_full(filled(machine), source, allowance) == b":1\r\n"


@both
@pytest.mark.parametrize("allowance", [FIRST_TRY, AMPLE, None])
@pytest.mark.parametrize(
    "source",
    [
        "call('SET', 'new', 1)",
        "call('APPEND', 'small', 'x')",
        "call('SETRANGE', 'small', 9000, 'x') call('DEL', 'job')",
        "call('COPY', 'job', 'copy') call('DEL', 'small')",
        "call('DEL', 'small') call('SET', 'small', string.rep('x', 100))",
        "call('DEL', 'missing') call('SADD', 'set', 3)",
        "call('DEL', 'small', 'small', 'small') call('SET', 'small', string.rep('x', 2))",
        "for _ = 1, 9 do call('SMOVE', 'set', 'to', 1) call('SMOVE', 'to', 'set', 1) end call('SET', 'new', 1)",
        "call('SET', 'new', 1) error('too late')",
    ],
)
def test_a_full_store_undoes_a_script_that_has_grown_without_a_second_try(machine, allowance, source):
    kv = filled(machine)
    before = len(kv), kv.get(b"small")
    assert when_full(kv, source, allowance).startswith(b"-OOM ")
    assert when_full(kv, source, allowance, DISK_FULL).startswith(b"-ERR the disk is full")
    assert (len(kv), kv.get(b"small")) == before
