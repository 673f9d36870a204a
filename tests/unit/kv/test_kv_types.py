"""The key-value machine beyond strings, in both versions: types, all keys at once, transactions, a state that travels.

What each command answers is held against Redis elsewhere (`tests/e2e/test_redis.py`); here the versions are held
against each other, and a state against what it was made from.
"""

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st

from epaxos.command import OPTION_1, OPTION_4, READ, Command, Entry
from epaxos.errors import MachineError, StorageError
from epaxos.kv.commands import hashes, lists
from epaxos.kv.commands.operations import pack_args, unpack_args
from epaxos.kv.commands.transactions import exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.glob import Glob, matcher
from epaxos.kv.keyspace.numbers import format_float, parse_float
from epaxos.kv.keyspace.store import MAX_MARKS
from epaxos.kv.machine import OPERATIONS
from epaxos.kv.saved import save_records
from tests.support.cases import examples
from tests.support.kv import VERSIONS, Machine, batch, both
from tests.support.kv_types import command, random_commands

ALICE, BOB = b"a" * 16, b"b" * 16


def ask(kv: Any, *texts: str) -> list[bytes]:
    commands = [each for text in texts if (each := command(*text.encode().split(b" ")))]
    assert len(commands) == len(texts)
    replies: list[bytes] = kv.apply_batch(batch(*commands), [1] * len(commands))
    return replies


def apply(kv: Any, packed: Command) -> bytes:
    (reply,) = kv.apply_batch(batch(packed), [1])
    assert isinstance(reply, bytes)
    return reply


@pytest.mark.parametrize("seed", range(2))
def test_the_versions_agree_on_commands_of_all_types(seed: int) -> None:
    machines = [parameter.values[0]() for parameter in VERSIONS]  # type: ignore[operator]  # each is a class
    commands = random_commands(seed, 1000)
    for at in range(0, len(commands), 100):
        packed = batch(*commands[at : at + 100])
        answers = [kv.apply_batch(packed, [1] * len(commands[at : at + 100])) for kv in machines]
        assert all(answer == answers[0] for answer in answers)
        assert len({kv.digest() for kv in machines}) == 1


@both
def test_a_saved_state_has_every_type(machine: Machine) -> None:
    one, two = machine(), machine()
    for each in random_commands(5, 1000):
        one.apply_batch(batch(each), [])
    apply(one, (Entry(Op.WATCH, 0, b"h1", pack_args([ALICE])), Entry(Op.WATCH, 0, b"none", b"")))
    whole = b"".join(one.save())
    two.load(whole[at : at + 7] for at in range(0, len(whole), 7))
    assert two.digest() == one.digest()
    for each in random_commands(6, 200):
        packed = batch(each)
        assert two.apply_batch(packed, [1]) == one.apply_batch(packed, [1])
    assert two.digest() == one.digest()


@both
def test_a_saved_state_is_of_its_moment_in_every_type(machine: Machine) -> None:
    kv, copy = machine(), machine()
    ask(kv, "hset h a 1", "sadd s a", "rpush l a", "zadd z 1 a")
    chunks = kv.save()
    ask(kv, "hset h b 2", "sadd s b", "rpush l b", "zadd z 1 b")
    copy.load(chunks)
    assert ask(copy, "hlen h", "scard s", "llen l", "zcard z") == [b":1\r\n"] * 4


@both
def test_a_state_that_was_saved_before_there_were_sorted_sets_loads(machine: Machine) -> None:
    kv = machine()
    saved = (
        "657061786b7600020600000000000000 "
        "01010000000a0000006801000000660100000076 "
        "03010000000a0000006c01000000320100000031 "
        "02010000000a0000006d01000000620100000061 "
        "0001000000010000007376 "
        "0501000000080000007300409452a3030000 "
        "040100000014000000771000000061616161616161616161616161616161 "
    )
    kv.load([bytes.fromhex(saved)])
    assert ask(kv, "get s", "hget h f", "smembers m", "lrange l 0 -1", "pexpiretime s") == [
        *(b"$1\r\nv\r\n", b"$1\r\nv\r\n", b"*2\r\n$1\r\nb\r\n$1\r\na\r\n", b"*2\r\n$1\r\n2\r\n$1\r\n1\r\n"),
        b":4000000000000\r\n",
    ]
    assert b"".join(kv.save()).hex() == saved.replace(" ", "")


@both
@pytest.mark.parametrize(
    ("record", "message"),
    [
        ((b"k", 10, pack_args([b"a"])), "of kind 10"),
        ((b"k", 9, b"short"), "invalid time"),
        ((b"k", 1, pack_args([b"a"])), "of kind 1"),
        ((b"k", 2, b"\x05\x00"), "unsound value"),
        ((b"k", 3, b""), "unsound value"),
        ((b"k", 6, pack_args([b"a"])), "of kind 6"),
        ((b"k", 6, pack_args([b"a", b"1"])), "unsound score"),
        ((b"k", 0x83, pack_args([b"a"])), "ends in the middle"),
    ],
)
def test_a_malformed_state_is_refused(machine: Machine, record: tuple[bytes, int, bytes], message: str) -> None:
    kv = machine()
    with pytest.raises(StorageError, match=message):
        kv.load(save_records([record]))


@both
@pytest.mark.parametrize("second", [(b"k", 3), (b"", 2), (b"", 0x82)])
def test_a_value_whose_parts_do_not_belong_together_is_refused(machine: Machine, second: tuple[bytes, int]) -> None:
    content = pack_args([b"a"])
    with pytest.raises(StorageError, match="a part of a value"):
        machine().load(save_records([(b"k", 0x83, content), (*second, content)]))


@both
def test_a_value_without_content_is_gone(machine: Machine) -> None:
    kv = machine()
    ask(kv, "hset h a 1", "sadd s a b", "rpush l a b", "rpush m a", "lpush n a", "zadd z 1 a", "zadd y 1 a 2 b")
    ask(kv, "hdel h a", "srem s a b", "lpop l 5", "ltrim m 5 9", "rpop n", "zrem z a", "zremrangebyscore y 1 2")
    assert len(kv) == 0
    assert kv.digest() == machine().digest()


@both
def test_what_moves_elements_leaves_a_frozen_state_alone(machine: Machine) -> None:
    kv, copy = machine(), machine()
    ask(kv, "rpush l a b c", "rpush m d")
    frozen = kv.freeze()
    ask(kv, "lmove l m left left", "lmove l l left right", "lrem l 1 b", "linsert m after d e", "lmpop 2 none m right")
    copy.load(frozen)
    assert ask(copy, "lrange l 0 -1", "lrange m 0 -1") == [
        b"*3\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n",
        b"*1\r\n$1\r\nd\r\n",
    ]


@both
@pytest.mark.parametrize(
    ("op", "words"),
    [
        (lists.linsert.code, (b"beside", b"a", b"b")),
        (lists.lmpop.code, (b"left", b"0")),
        (lists.lmpop.code, (b"up", b"1")),
    ],
)
def test_a_list_command_of_another_form_stops_the_machine(machine: Machine, op: int, words: Sequence[bytes]) -> None:
    kv = machine()
    ask(kv, "rpush l a")
    with pytest.raises(MachineError, match="a newer release"):
        apply(kv, (Entry(op, 0, b"l", pack_args(words)),))
    assert ask(kv, "llen l") == [b":1\r\n"]


# --------------------------------------------------------------------------------------------------------- all keys


def scan(kv: Any, count: int) -> list[bytes]:
    """Every key, page by page."""
    cursor, found = b"0", []
    while True:
        reply = ask(kv, f"scan {cursor.decode()} count {count}")[0].split(b"\r\n")
        cursor, keys = reply[2], reply[5::2]
        found += keys
        assert len(keys) <= count
        if cursor == b"0":
            return found


@both
def test_a_scan_returns_every_key_once(machine: Machine) -> None:
    kv = machine()
    keys = [f"k{i}" for i in range(500)]
    ask(kv, *(f"set {key} v" for key in keys))
    assert sorted(scan(kv, 7)) == sorted(scan(kv, 1000)) == sorted(key.encode() for key in keys)


@both
def test_a_scan_returns_what_was_there_all_the_time(machine: Machine) -> None:
    kv = machine()
    ask(kv, *(f"set k{i} v" for i in range(300)))
    cursor, found, turn = b"0", [], 0
    while turn == 0 or cursor != b"0":
        reply = ask(kv, f"scan {cursor.decode()} count 10")[0].split(b"\r\n")
        cursor, keys = reply[2], reply[5::2]
        found += keys
        turn += 1
        ask(kv, f"del k{turn}", f"set new{turn} v", f"rename k{100 + turn} moved{turn}", f"set k{turn} again")
    lasting = {b"k%d" % i for i in range(300) if not 0 < i <= turn and not 100 < i <= 100 + turn}
    assert lasting <= set(found) and len(found) == len(set(found))


@both
def test_the_order_of_keys_is_a_function_of_the_keys(machine: Machine) -> None:
    one, two = machine(), machine()
    keys = [f"k{i}" for i in range(200)]
    ask(one, *(f"set {key} v" for key in keys))
    scan(one, 50)
    ask(one, "del k7 k8", "set k8 v", "set late v")
    ask(two, *(f"set {key} v" for key in reversed([*keys, "late"])), "del k7")
    assert scan(one, 13) == scan(two, 50)
    assert ask(one, "randomkey") == ask(two, "randomkey")
    ask(one, "flushall")
    assert scan(one, 10) == [] and ask(one, "randomkey", "dbsize") == [b"$-1\r\n", b":0\r\n"]


@pytest.mark.parametrize(
    ("pattern", "matched", "missed"),
    [
        (b"*", [b"", b"abc"], []),
        (b"**", [b"a"], [b""]),
        (b"", [b""], [b"a"]),
        (b"a*c", [b"ac", b"abbc"], [b"acb", b"c"]),
        (b"?", [b"a"], [b"", b"ab"]),
        (b"[a-c]x", [b"ax", b"cx"], [b"dx", b"x"]),
        (b"[c-a]x", [b"bx"], [b"dx"]),
        (b"[^a-c]x", [b"dx"], [b"ax"]),
        (b"[ab", [b"a", b"b"], [b"c"]),
        (b"[]x", [], [b"x", b"]x"]),
        (b"[\\]]x", [b"]x"], [b"\\x"]),
        (b"\\*", [b"*"], [b"a", b"\\*"]),
        (b"a\\", [b"a\\"], [b"a"]),
        (b"*a*b*", [b"ab", b"xaxbx"], [b"ba"]),
        (b"[\x80-a]", [b"\x80", b"\xff", b"\0", b"a"], [b"b", b"\x7f"]),
        (b"[\x7f-\x80]", [b"a", b"\x80", b"\xff"], []),
    ],
)
def test_patterns(pattern: bytes, matched: list[bytes], missed: list[bytes]) -> None:
    matches = matcher(pattern)
    assert Glob(pattern).select(sorted(matched + missed)) == sorted(matched)
    assert all(map(matches, matched)) and not any(map(matches, missed))


def test_a_pattern_of_many_stars_is_matched_in_bounded_time() -> None:
    assert not matcher(b"a*" * 200 + b"b")(b"a" * 2000)


# ------------------------------------------------------------------------------------------------------ transactions


def exec_(watcher: bytes, watched: Sequence[bytes], *texts: str) -> Command:
    queued = [each for text in texts if (each := command(*text.encode().split(b" ")))]
    return exec_command(Op.EXEC, Op.WATCH, watcher, watched, queued)


def watch(watcher: bytes, *keys: bytes, op: int = Op.WATCH) -> Command:
    return tuple(Entry(op, 0, key, b"" if i else pack_args([watcher])) for i, key in enumerate(keys))


@both
def test_a_transaction_is_one_command(machine: Machine) -> None:
    kv = machine()
    reply = apply(kv, exec_(ALICE, (), "set a 1", "mget a b", "incr a", "lpush a x", "dbsize"))
    wrong_type = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"
    assert reply == b"*5\r\n+OK\r\n*2\r\n$1\r\n1\r\n$-1\r\n:2\r\n" + wrong_type + b":1\r\n"


@both
@pytest.mark.parametrize(
    "between",
    ["set k 2", "set k 1", "del k", "append k x", "incr k", "rename k o", "rename o k", "flushall", "mset j 1 k 2"],
)
def test_what_was_watched_and_changed_refuses_the_transaction(machine: Machine, between: str) -> None:
    kv = machine()
    ask(kv, "set k 1", "set o 1")
    assert apply(kv, watch(ALICE, b"k", b"other")) == apply(kv, watch(BOB, b"other")) == b"+OK\r\n"
    ask(kv, between)
    before = kv.digest()
    assert apply(kv, exec_(ALICE, (b"k", b"other"), "set done 1")) == b"*-1\r\n"
    assert ask(kv, "exists done") == [b":0\r\n"] and kv.digest() != before, "its marks went, and nothing else"
    assert apply(kv, exec_(BOB, (b"other",), "set done 1")) == b"*1\r\n+OK\r\n"


@both
@pytest.mark.parametrize("between", ["get k", "set other 1", "setnx k 2", "lpush k x", "del none", "incrby k x"])
def test_what_was_watched_and_not_changed_does_not(machine: Machine, between: str) -> None:
    kv = machine()
    ask(kv, "set k 1")
    apply(kv, watch(ALICE, b"k"))
    if planned := command(*between.encode().split(b" ")):
        apply(kv, planned)
    assert apply(kv, exec_(ALICE, (b"k", b"k"), "get k")) == b"*1\r\n$1\r\n1\r\n"
    assert apply(kv, exec_(ALICE, (b"k",), "get k")) == b"*-1\r\n", "the marks of one EXEC are not those of the next"


@both
def test_marks_can_be_taken_away_and_have_a_bound(machine: Machine) -> None:
    kv = machine()
    apply(kv, watch(ALICE, b"k"))
    apply(kv, watch(ALICE, b"k", b"none", op=Op.UNWATCH))
    assert kv.digest() == machine().digest()
    for i in range(MAX_MARKS + 1):
        apply(kv, watch(b"%16d" % i, b"k"))
    assert apply(kv, exec_(b"%16d" % 0, (b"k",), "get k")) == b"*-1\r\n"
    assert apply(kv, exec_(b"%16d" % 1, (b"k",), "get k")) == b"*1\r\n$-1\r\n"


@both
def test_a_transaction_of_another_form_stops_the_machine(machine: Machine) -> None:
    kv = machine()
    valid = exec_(ALICE, (), "set a 1", "set b 1")
    inner = exec_command(Op.EXEC, Op.WATCH, ALICE, (), [valid])
    bent = [
        valid[:-1],
        (valid[0]._replace(payload=b""), *valid[1:]),
        (valid[0]._replace(payload=valid[0].payload + b"\0\0\0\0"), *valid[1:]),
        (valid[0]._replace(payload=valid[0].payload + b"\0"), *valid[1:]),
        inner,
    ]
    for each in bent:
        with pytest.raises(MachineError, match="operation 0x50"):
            apply(kv, each)
    assert len(kv) == 0


# ------------------------------------------------------------------------------------------------- whatever is packed


WORDS = st.lists(st.binary(max_size=6) | st.integers(-9, 9).map(lambda n: b"%d" % n), max_size=4).map(pack_args)
OPS = st.sampled_from([*sorted(OPERATIONS), 0x00, 0x7F])
FLAGS = st.sampled_from([0, 0, 0, 0, READ, OPTION_1, OPTION_4])
ENTRIES = st.builds(Entry, OPS, FLAGS, st.sampled_from([b"", b"a", b"b"]), WORDS | st.binary())


@given(st.lists(st.lists(ENTRIES, min_size=1, max_size=3).map(tuple), min_size=1, max_size=12))
@settings(max_examples=examples(300), deadline=None)
@pytest.mark.thorough
def test_the_versions_stop_at_the_same_commands(commands: list[Command]) -> None:
    machines = [parameter.values[0]() for parameter in VERSIONS]  # type: ignore[operator]  # each is a class
    for each in commands:
        answers = [_answer(kv, each) for kv in machines]
        assert all(answer == answers[0] for answer in answers)
    assert len({kv.digest() for kv in machines}) == 1
    assert all(value or isinstance(value, bytes) for value in machines[0].store.values.values())


def _answer(kv: Any, packed: Command) -> bytes | str:
    """The reply, or why the machine cannot run the command."""
    try:
        return apply(kv, packed)
    except MachineError as error:
        return str(error)


@given(st.lists(st.binary()))
def test_words_come_out_as_they_went_in(words: list[bytes]) -> None:
    assert unpack_args(pack_args(words)) == words


def test_numbers_of_any_length_are_read_and_written() -> None:
    for text in (b"1" + b"0" * 4932, b"9" * 4900, b"0" * 5000 + b"7", b"1e4932"):
        value = parse_float(text)
        assert value is not None
        assert parse_float(format_float(value)) == value
    assert parse_float(b"1e" + b"9" * 5000) is None is parse_float(b"1" * 6000)
    assert parse_float(b"0e" + b"9" * 5000) == 0
    assert parse_float(b"0x" + b"f" * 5000 + b"p-20000") == 1
    assert parse_float(b"0x" + b"f" * 5000) is None is parse_float(b"0x1p" + b"9" * 5000)


def test_a_read_is_one_that_says_so() -> None:
    assert command(b"hget", b"h", b"f") == (Entry(hashes.hget.code, READ, b"h", pack_args([b"f"])),)


def test_the_versions_agree_on_additions_to_watched_frozen_and_large_containers() -> None:
    forms = ("hset K f# v#", "sadd K m# m", "lpush K # x", "rpush K # x", "zadd K #.5 m#", "zadd K # m", "xadd K * f #")
    seen = []
    for version in VERSIONS:
        kv, said = version.values[0](), []  # type: ignore[operator]  # each is a class
        for key, form in enumerate(forms):
            texts = [form.replace("K", str(key)).replace("#", str(at)) for at in range(140)]
            said += ask(kv, *texts[:70])
            frozen, before = kv.freeze(), kv.digest()
            said += ask(kv, *texts[70:], *(f"{kind}scan {key} 0" for kind in "hsz"))
            copy = type(kv)()
            copy.load(frozen)
            assert copy.digest() == before
            for text in (texts[-1], *(each.replace("K", str(key)).replace("#", "0") for each in forms)):
                apply(kv, (Entry(Op.WATCH, 0, b"%d" % key, pack_args([ALICE])),))
                said += [*ask(kv, text), kv.digest()]
        seen.append(said)
    assert seen[0] == seen[-1]
