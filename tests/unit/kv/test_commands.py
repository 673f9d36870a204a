"""The table of commands: what each becomes, and what Redis answers to the wrong ones."""

from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from epaxos.command import CONT, MAX_ENTRIES, MAX_KEY_BYTES, READ, RESERVED, WHOLE, Entry
from epaxos.kv import replies
from epaxos.kv.commands import expiry, groups, stream_info, streams
from epaxos.kv.commands.operations import TYPED, pack_args
from epaxos.kv.commands.registry import apply, operation
from epaxos.kv.keyspace.codes import INCREMENT, SET_GET, SET_NX, SET_XX, Op
from epaxos.kv.keyspace.numbers import I64_MAX
from epaxos.kv.keyspace.store import Store
from epaxos.kv.machine import OPERATIONS, PyKv
from epaxos.kv.parse.command_table import TABLE, Shape
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking, Foreign, Local, ParseLimits, Refused
from epaxos.node.config.limits import LimitsConfig
from tests.support.cases import examples

LIMITS = ParseLimits.of(LimitsConfig())


def words(text: str) -> list[bytes]:
    return [word.encode() for word in text.split(" ")]


def refusal(args: list[bytes], limits: ParseLimits = LIMITS) -> bytes:
    outcome = plan(args, limits)
    assert isinstance(outcome, Refused)
    return outcome.reply


def test_a_code_cannot_be_declared_twice() -> None:
    with pytest.raises(ValueError, match="0x01 is the code of GET"):
        operation(0x01)(lambda call: b"")


def test_only_operations_that_do_not_grow_the_state_go_on_at_the_memory_limit() -> None:
    freeing = PyKv().ops.freeing
    assert all((spec.op in freeing) != ("denyoom" in spec.flags) for spec in TABLE.values() if spec.op and spec.flags)
    assert {Op.SWEEP, Op.EXEC, Op.SCRIPT_FLUSH} <= set(freeing) and Op.EVAL not in freeing


def test_operation_codes_never_change(repository: Path) -> None:
    declared = [f"0x{code:02x} {each.name} {each.since}" for code, each in sorted(OPERATIONS.items())]
    assert declared == (repository / "tests/compat/golden/operations.txt").read_text(encoding="ascii").splitlines()
    assert (SET_NX, SET_XX, SET_GET) == (0x10, 0x20, 0x40)
    assert INCREMENT.pack(-2) == b"\xfe" + b"\xff" * 7


@pytest.mark.parametrize(
    ("text", "command"),
    [
        ("get k", (Entry(Op.GET, READ, b"k", b""),)),
        ("GeT k", (Entry(Op.GET, READ, b"k", b""),)),
        ("set k v", (Entry(Op.SET, 0, b"k", b"v"),)),
        ("set k v nx", (Entry(Op.SET, SET_NX, b"k", b"v"),)),
        ("set k v XX gEt", (Entry(Op.SET, SET_XX | SET_GET, b"k", b"v"),)),
        ("XInfo Stream k full", (Entry(stream_info.xinfo.code, READ, b"k", pack_args([b"Stream", b"full"])),)),
        (
            "xread count 3 streams streams count $ 5",
            (
                Entry(streams.xread.code, READ, b"streams", pack_args([b"3", b"$", b"5"])),
                Entry(streams.xread.code, READ, b"count", b""),
            ),
        ),
        (
            "xreadgroup count -1 noack group streams block streams k >",
            (Entry(groups.xreadgroup.code, 0, b"k", pack_args([b"0", b"0", b"streams", b"block", b">"])),),
        ),
        ("set k v nx nx get", (Entry(Op.SET, SET_NX | SET_GET, b"k", b"v"),)),
        ("setnx k v", (Entry(Op.SETNX, 0, b"k", b"v"),)),
        ("getset k v", (Entry(Op.SET, SET_GET, b"k", b"v"),)),
        ("del a b a", tuple(Entry(Op.DEL, 0, key, b"") for key in (b"a", b"b", b"a"))),
        ("exists a b", tuple(Entry(Op.EXISTS, READ, key, b"") for key in (b"a", b"b"))),
        ("incr k", (Entry(Op.INCRBY, 0, b"k", INCREMENT.pack(1)),)),
        ("decr k", (Entry(Op.INCRBY, 0, b"k", INCREMENT.pack(-1)),)),
        ("incrby k -7", (Entry(Op.INCRBY, 0, b"k", INCREMENT.pack(-7)),)),
        ("incrby k -9223372036854775808", (Entry(Op.INCRBY, 0, b"k", INCREMENT.pack(-(1 << 63))),)),
        ("decrby k 9223372036854775807", (Entry(Op.INCRBY, 0, b"k", INCREMENT.pack(-(1 << 63) + 1)),)),
        ("append k v", (Entry(Op.APPEND, 0, b"k", b"v"),)),
        ("strlen k", (Entry(Op.STRLEN, READ, b"k", b""),)),
        ("mget a b", tuple(Entry(Op.MGET, READ, key, b"") for key in (b"a", b"b"))),
        ("mset a 1 b 2", (Entry(Op.MSET, 0, b"a", b"1"), Entry(Op.MSET, 0, b"b", b"2"))),
    ],
)
def test_a_command_is_one_entry_a_key(text: str, command: tuple[Entry, ...]) -> None:
    assert plan(words(text), LIMITS) == command


@pytest.mark.parametrize("text", ["ping", "PING x y", "echo a", "config get x", "info", "quit now", "epaxos status"])
def test_the_replica_at_hand_answers_the_rest(text: str) -> None:
    assert plan(words(text), LIMITS) == Local(words(text))


@pytest.mark.parametrize("name", sorted(TABLE.keys() - {b"exec"}))
def test_too_few_words_are_refused_by_the_lower_case_name(name: bytes) -> None:
    spec = TABLE[name]
    fewest = abs(spec.arity)
    if fewest > 1:
        expected = b"-ERR wrong number of arguments for '%b' command\r\n" % name
        assert refusal([name.upper(), *[b"1"] * (fewest - 2)]) == expected
    if spec.arity > 0:
        assert refusal([name, *[b"1"] * fewest]) == b"-ERR wrong number of arguments for '%b' command\r\n" % name


INVALID_END = b"-ERR invalid expire time in '%b' command\r\n"
WRONG_SETS = (
    *("ex", "ex 10 px 10", "ex 10 keepttl", "keepttl ex 10", "ex 10 persist", "ex 10 nx xx", "ex 0 foo", "keepttl 10"),
    *("ex abc nx xx", "px"),
)
WRONG_GETEXES = ("ex", "ex 1 persist", "ex 10 px 20", "nx", "keepttl", "get", "persist ex 1", "persist 1")


@pytest.mark.parametrize(
    ("args", "reply"),
    [
        (words("mset a 1 b"), b"-ERR wrong number of arguments for 'mset' command\r\n"),
        (words("set k v FOO"), b"-ERR syntax error\r\n"),
        (words("set k v nx xx"), b"-ERR syntax error\r\n"),
        *((words(f"set k v {options}"), b"-ERR syntax error\r\n") for options in WRONG_SETS),
        *((words(f"getex k {options}"), b"-ERR syntax error\r\n") for options in WRONG_GETEXES),
        (words("set k v ex abc"), b"-ERR value is not an integer or out of range\r\n"),
        (words("set k v px 9223372036854775808"), b"-ERR value is not an integer or out of range\r\n"),
        (words("setex k 1.5 v"), b"-ERR value is not an integer or out of range\r\n"),
        *((words(f"set k v {options}"), INVALID_END % b"set") for options in ("ex 0", "px -1", "exat 0", "pxat 0")),
        (words("set k v ex 9223372036854776"), INVALID_END % b"set"),
        (words("set k v exat 9223372036854776 get"), INVALID_END % b"set"),
        (words("setex k 0 v"), INVALID_END % b"setex"),
        (words("setex k 9223372036854775807 v"), INVALID_END % b"setex"),
        (words("psetex k -5 v"), INVALID_END % b"psetex"),
        (words("incrby k x"), b"-ERR value is not an integer or out of range\r\n"),
        (words("incrby k +1"), b"-ERR value is not an integer or out of range\r\n"),
        (words("incrby k 01"), b"-ERR value is not an integer or out of range\r\n"),
        (words("incrby k -0"), b"-ERR value is not an integer or out of range\r\n"),
        (words("incrby k -"), b"-ERR value is not an integer or out of range\r\n"),
        (words("incrby k 9223372036854775808"), b"-ERR value is not an integer or out of range\r\n"),
        (words("decrby k 1.5"), b"-ERR value is not an integer or out of range\r\n"),
        (words("decrby k -9223372036854775808"), b"-ERR decrement would overflow\r\n"),
    ],
)
def test_wrong_commands_are_refused_in_the_words_of_redis(args: list[bytes], reply: bytes) -> None:
    assert refusal(args) == reply


# What Redis 7.0.15 answered to each of these.
@pytest.mark.parametrize(
    ("args", "reply"),
    [
        ([b"foo"], b"-ERR unknown command 'foo', with args beginning with: \r\n"),
        ([b"FOO", b"a", b"b"], b"-ERR unknown command 'FOO', with args beginning with: 'a' 'b' \r\n"),
        ([b""], b"-ERR unknown command '', with args beginning with: \r\n"),
        ([b"FO\r\nO", b"a\r\nb\r\n"], b"-ERR unknown command 'FO  O', with args beginning with: 'a  b  ' \r\n"),
        ([b"F\0O", b"a\0b", b"c"], b"-ERR unknown command 'F', with args beginning with: 'a' 'c' \r\n"),
        (
            [b"F" * 200, b"x" * 100, b"y" * 100, b"z"],
            b"-ERR unknown command '%b', with args beginning with: '%b' '%b' \r\n"
            % (b"F" * 128, b"x" * 100, b"y" * 25),
        ),
        (
            [b"F", b"x" * 124, b"yyy"],
            b"-ERR unknown command 'F', with args beginning with: '%b' 'y' \r\n" % (b"x" * 124),
        ),
        ([b"F", b"x" * 125, b"y"], b"-ERR unknown command 'F', with args beginning with: '%b' \r\n" % (b"x" * 125)),
    ],
)
def test_an_unknown_command_is_repeated_to_its_sender_in_part(args: list[bytes], reply: bytes) -> None:
    assert refusal(args) == reply


def test_what_exceeds_a_bound_is_refused_and_says_which() -> None:
    tight = ParseLimits(key_bytes=4, value_bytes=8, packed_commands=16, packed_bytes=100)
    assert refusal([b"GET", b"abcde"], tight) == (
        b"-REJECTED too_large: a key of 5 bytes, 4 are allowed: not applied\r\n"
    )
    assert refusal([b"SET", b"k", b"123456789"], tight) == (
        b"-REJECTED too_large: a value of 9 bytes, 8 are allowed: not applied\r\n"
    )
    assert refusal([b"MGET", *[b"abcd"] * 5], tight) == (
        b"-REJECTED too_large: a command of 108 bytes, 100 are allowed: not applied\r\n"
    )
    assert not isinstance(plan([b"SET", b"abcd", b"12345678"], tight), Refused)
    assert refusal([b"DEL", *[b"k"] * (MAX_ENTRIES + 1)], ParseLimits(99, 99, 9, 1 << 26)) == (
        b"-REJECTED too_large: a command of 65537 keys, 65536 are allowed: not applied\r\n"
    )


def test_the_largest_key_and_value_of_the_configuration_fit_a_run() -> None:
    assert LIMITS.key_bytes == MAX_KEY_BYTES
    assert not isinstance(plan([b"SET", b"k" * LIMITS.key_bytes, b"v" * LIMITS.value_bytes], LIMITS), Refused)
    smallest = LimitsConfig(key_bytes=1, value_bytes=1, batch_bytes=4096)
    assert not isinstance(plan([b"INCR", b"k"], ParseLimits.of(smallest)), Refused)


@pytest.mark.parametrize("name", sorted(TABLE))
def test_the_table_agrees_with_itself(name: bytes) -> None:
    spec = TABLE[name]
    assert spec.name.encode() == name == name.lower()
    assert not spec.entry_flags & (CONT | WHOLE | RESERVED | TYPED)
    if spec.shape is Shape.LOCAL:
        assert spec.op == 0 and (spec.keys == (0, 0, 0) or name in (b"watch", b"ssubscribe", b"sunsubscribe"))
        return
    assert spec.op in OPERATIONS
    if spec.subcommands:  # these have flags and keys of their own
        assert not spec.flags and spec.keys == (0, 0, 0)
        return
    if spec.group == "pubsub":
        assert spec.keys == ((1, 1, 1) if name == b"spublish" else (0, 0, 0))
        return
    assert bool(spec.entry_flags & READ) == ("readonly" in spec.flags) != ("write" in spec.flags)
    if spec.shape is Shape.WHOLE:
        assert spec.keys == (0, 0, 0)
    elif spec.shape not in (Shape.CUSTOM, Shape.ARGS):
        last, step = -1 if spec.shape in (Shape.KEYS, Shape.PAIRS) else 1, 2 if spec.shape is Shape.PAIRS else 1
        assert spec.keys == (1, last, step)


@pytest.mark.parametrize("name", sorted(name for name, spec in TABLE.items() if spec.op in OPERATIONS))
def test_the_operation_takes_what_the_command_may_have(name: bytes) -> None:
    spec, operation = TABLE[name], OPERATIONS[TABLE[name].op]
    for words in range(1, 9):
        planned = plan([name, *[b"0"] * (words - 1)], LIMITS)
        if type(planned) is tuple and planned[0].op == spec.op:
            assert apply(Store(), planned)
    assert operation.raw or (operation.args < 0 or operation.keys < 0) == (spec.arity < 0)


WORDS = st.sampled_from(
    [b"", b"0", b"-1", b"1.5", b"k", b"nx", b"xx", b"GET", b"count", b"match", b"type", b"\xff", b"block", b"streams"]
)


@given(st.sampled_from(sorted(TABLE)), st.lists(WORDS, max_size=7), st.sampled_from([2, 3]))
@settings(max_examples=examples(1000))
def test_whatever_a_client_sends_the_machine_runs_it_or_it_is_not_proposed(
    name: bytes, args: list[bytes], dialect: int
) -> None:
    planned = plan([name, *args], LIMITS._replace(dialect=dialect))
    if isinstance(planned, Local | Refused | Foreign):
        return
    commands = [planned]
    if isinstance(planned, Blocking):
        commands = [planned.first, planned.opening or planned.first, planned.after(replies.NIL_ARRAY)]
    for command in commands:
        assert PyKv().apply(command)
        assert len({entry.flags & READ for entry in command}) == 1, "a command that writes must remove ended keys first"


@pytest.mark.parametrize(
    ("text", "how", "number", "options"),
    [
        ("set k v ex 10", 0, 10_000, 0),
        ("set k v PX 7 px 8 NX", 0, 8, expiry.NX),
        ("set k v get exat 10 xx", expiry.AT, 10_000, expiry.GET | expiry.XX),
        (f"set k v pxat {I64_MAX}", expiry.AT, I64_MAX, 0),
        ("set k v KeepTtl keepttl", expiry.KEEP, 0, 0),
        ("setex k 10 v", 1, 10_000, 0),
        ("psetex k 10 v", 2, 10, 0),
    ],
)
def test_set_with_an_end_is_an_operation_of_its_own(text: str, how: int, number: int, options: int) -> None:
    form = expiry.SET_FORM.pack(options, how, number)
    assert plan(words(text), LIMITS) == (Entry(Op.SETEX, 0, b"k", pack_args([b"v", form])),)


@pytest.mark.parametrize(
    ("text", "op", "packed"),
    [
        ("getex k EX 10 ex 20", expiry.getex.code, [b"ex", b"20"]),
        ("getex k persist", expiry.getex.code, [b"persist"]),
    ],
)
def test_getex_has_its_last_option(text: str, op: int, packed: list[bytes]) -> None:
    assert plan(words(text), LIMITS) == (Entry(op, 0, b"k", pack_args(packed)),)
    assert plan(words("getex k"), LIMITS) == plan(words("get k"), LIMITS)
