"""The ends of keys: what Redis answers at the time of a batch, and a state that does not depend on who reads."""

from random import Random

import pytest

from epaxos.command import Command, Entry
from epaxos.errors import MachineError, StorageError
from epaxos.kv.commands import expiry
from epaxos.kv.commands.expiry import SET_FORM
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.transactions import exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import I64_MAX, I64_MIN
from epaxos.kv.machine import PyKv
from epaxos.kv.saved import save_records
from epaxos.machines.interface import Unanswered
from tests.support.kv import VERSIONS, Machine, both, command
from tests.support.kv_timed import T, as_write, ask, batch

INVALID = "-ERR invalid expire time in '%s' command\r\n"
NO_INTEGER = b"-ERR value is not an integer or out of range\r\n"


def integer(value: int) -> bytes:
    return b":%d\r\n" % value


# What Redis 7.0 answered to each of these in turn.
CONVERSATION: list[tuple[str | Command, bytes]] = [
    ("expire none 10", integer(0)),
    ("ttl none", integer(-2)),
    ("pexpiretime none", integer(-2)),
    ("persist none", integer(0)),
    ("set k v", b"+OK\r\n"),
    ("ttl k", integer(-1)),
    ("expiretime k", integer(-1)),
    ("pexpiretime k", integer(-1)),
    ("persist k", integer(0)),
    ("expire k 10 foo", b"-ERR Unsupported option foo\r\n"),
    ("expire k 10 nx foo gt", b"-ERR Unsupported option foo\r\n"),
    ("expire k 10 nx xx", b"-ERR NX and XX, GT or LT options at the same time are not compatible\r\n"),
    ("expire k abc nx gt", b"-ERR NX and XX, GT or LT options at the same time are not compatible\r\n"),
    ("expire k 10 gt lt", b"-ERR GT and LT options at the same time are not compatible\r\n"),
    ("expire k abc nx", NO_INTEGER),
    ("expire k +5", NO_INTEGER),
    ("expire k 100 xx", integer(0)),
    ("expire k 100 gt", integer(0)),
    ("expire k 100 lt", integer(1)),
    ("expire k 200 nx", integer(0)),
    ("expire k 200 gt", integer(1)),
    ("expire k 100 GT", integer(0)),
    ("expire k 50 lt xx", integer(1)),
    ("expire k 50 gt xx", integer(0)),
    ("ttl k", integer(50)),
    ("pttl k", integer(50_000)),
    ("pexpireat k 9999999999500", integer(1)),
    ("expiretime k", integer(10_000_000_000)),
    ("pexpiretime k", integer(9_999_999_999_500)),
    ("persist k", integer(1)),
    ("pttl k", integer(-1)),
    ("pexpireat k -5 gt", integer(0)),
    ("exists k", integer(1)),
    ("pexpireat k -5 lt", integer(1)),
    ("exists k", integer(0)),
    # the end belongs to the value that it was given to
    ("set a 1", b"+OK\r\n"),
    ("expire a 100", integer(1)),
    ("incr a", integer(2)),
    ("append a 0", integer(2)),
    ("setrange a 0 9", integer(2)),
    ("incrbyfloat a 1.5", b"$4\r\n91.5\r\n"),
    ("setnx a 5", integer(0)),
    ("ttl a", integer(100)),
    ("getset a 5", b"$4\r\n91.5\r\n"),
    ("ttl a", integer(-1)),
    ("expire a 100", integer(1)),
    ("mset a 2", b"+OK\r\n"),
    ("ttl a", integer(-1)),
    ("expire a 100", integer(1)),
    ("rename a a", b"+OK\r\n"),
    ("rename a b", b"+OK\r\n"),
    ("ttl b", integer(100)),
    ("set c 1", b"+OK\r\n"),
    ("rename c b", b"+OK\r\n"),
    ("ttl b", integer(-1)),
    ("expire b 100", integer(1)),
    ("del b", integer(1)),
    ("set b 1", b"+OK\r\n"),
    ("ttl b", integer(-1)),
    ("expire b 100", integer(1)),
    ("getdel b", b"$1\r\n1\r\n"),
    ("sadd b x", integer(1)),
    ("expire b 100", integer(1)),
    ("sadd b y", integer(1)),
    ("ttl b", integer(100)),
    ("srem b x y", integer(2)),
    ("sadd b x", integer(1)),
    ("ttl b", integer(-1)),
    ("expire b 100", integer(1)),
    ("flushall", b"+OK\r\n"),
    ("ttl b", integer(-2)),
    # SET and GETEX
    ("set k v px 10000", b"+OK\r\n"),
    ("pttl k", integer(10_000)),
    ("set k w keepttl xx", b"+OK\r\n"),
    ("set k x keepttl get", b"$1\r\nw\r\n"),
    (f"set k y pxat {T + 5_000} nx", b"$-1\r\n"),
    (f"set k y pxat {T + 5_000} nx get", b"$1\r\nx\r\n"),
    ("pttl k", integer(10_000)),
    (f"set k y pxat {T + 5_000} xx", b"+OK\r\n"),
    ("pttl k", integer(5_000)),
    ("set new y keepttl", b"+OK\r\n"),
    ("ttl new", integer(-1)),
    ("getex k persist", b"$1\r\ny\r\n"),
    ("ttl k", integer(-1)),
    ("getex k ex 100", b"$1\r\ny\r\n"),
    ("ttl k", integer(100)),
    ("getex k ex abc", NO_INTEGER),
    ("getex none ex abc", b"$-1\r\n"),
    ("getex none ex 0", b"$-1\r\n"),
    ("getex k exat 1", b"$1\r\ny\r\n"),
    ("exists k", integer(0)),
    ("set k v pxat 1", b"+OK\r\n"),
    ("exists k", integer(0)),
    ("lpush l a", integer(1)),
    ("getex l ex 0", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
    ("set l v px 10 get", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
    ("ttl l", integer(-1)),
]


@both
def test_redis_says_the_same(machine: Machine) -> None:
    kv = machine()
    for asked, reply in CONVERSATION:
        assert (asked, ask(kv, T, asked)) == (asked, [reply])


@both
@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("expire none 9223372036854775", INVALID % "expire"),
        (f"expire none {I64_MAX}", INVALID % "expire"),
        (f"expire none {I64_MIN}", INVALID % "expire"),
        ("expire none -9223372036854775", ":0\r\n"),
        ("expire none -9223372036854776", INVALID % "expire"),
        (f"pexpire none {I64_MAX}", INVALID % "pexpire"),
        (f"pexpire none {I64_MAX - T + 1}", INVALID % "pexpire"),
        (f"pexpire none {I64_MAX - T}", ":0\r\n"),
        (f"pexpire none {I64_MIN}", ":0\r\n"),
        (f"expireat none {I64_MAX}", INVALID % "expireat"),
        (f"pexpireat none {I64_MAX}", ":0\r\n"),
        (f"pexpireat none {I64_MIN}", ":0\r\n"),
        ("pexpireat none 9223372036854775808", NO_INTEGER.decode()),
        ("getex k ex 0", INVALID % "getex"),
        ("getex k px -1", INVALID % "getex"),
        (f"getex k px {I64_MAX}", INVALID % "getex"),
        (f"getex k ex {I64_MAX}", INVALID % "getex"),
        (f"getex k pxat {I64_MAX}", "$1\r\nv\r\n"),
    ],
)
def test_ends_beyond_64_bits_are_refused_as_redis_does(machine: Machine, text: str, reply: str) -> None:
    assert ask(machine(), T, "set k v", text)[1] == reply.encode()


@both
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("set", f"set k w px {I64_MAX - T + 1}"),
        ("set", "set k w ex 9223372036854775"),
        ("setex", "setex k 9223372036854775 w"),
        ("psetex", f"psetex k {I64_MAX} w"),
    ],
)
def test_a_set_that_ends_too_late_changes_nothing(machine: Machine, name: str, text: str) -> None:
    kv = machine()
    replies = ask(kv, T, "set k v", text, "get k", f"set k w px {I64_MAX - T}", "pttl k")
    assert replies[1:] == [(INVALID % name).encode(), b"$1\r\nv\r\n", b"+OK\r\n", integer(I64_MAX - T)]


@both
@pytest.mark.parametrize("text", ["expire k 0", "expire k -1", f"pexpire k {I64_MIN}", "expireat k 0", "pexpireat k 1"])
def test_a_key_whose_end_has_passed_goes_at_once(machine: Machine, text: str) -> None:
    kv = machine()
    assert ask(kv, T, "set k v", text, "exists k", "dbsize") == [b"+OK\r\n", integer(1), integer(0), integer(0)]


@both
def test_a_key_that_is_set_to_end_now_can_be_seen_until_the_millisecond_is_over(machine: Machine) -> None:
    kv = machine()
    assert ask(kv, T, f"set k v pxat {T}", "get k", "rename k l") == [b"+OK\r\n", b"$1\r\nv\r\n", b"+OK\r\n"]
    assert ask(kv, T, "pttl l", f"pexpireat l {T}", "exists l") == [integer(0), integer(1), integer(0)]
    assert ask(kv, T, f"set k v pxat {T}", f"getex k pxat {T}", "exists k")[1:] == [b"$1\r\nv\r\n", integer(0)]


@both
@pytest.mark.parametrize(
    ("op", "words"),
    [
        *((Op.SETEX, [b"v", form]) for form in (b"", bytes(9), bytes(11), b"\0\5" + bytes(8), b"\x08\0" + bytes(8))),
        *((expiry.getex.code, words) for words in ([b"keep"], [b"in", b"5"], [b"ex", b"5", b"6"])),
    ],
)
def test_a_form_of_a_later_release_stops_the_replica(machine: Machine, op: int, words: list[bytes]) -> None:
    with pytest.raises(MachineError, match="a newer release has written it"):
        ask(machine(), T, "set k v", (Entry(op, 0, b"k", pack_args(words)),))


@pytest.mark.parametrize("machine", VERSIONS[1:])
@pytest.mark.parametrize("options", range(8))
@pytest.mark.parametrize("how", range(5))
@pytest.mark.parametrize("number", [I64_MIN, -1, 0, 5, I64_MAX - T, I64_MAX])
def test_the_compiled_set_is_the_pure_one(machine: Machine, options: int, how: int, number: int) -> None:
    found = []
    for kv in (PyKv(), machine()):
        ask(kv, T, "set k old px 50", "sadd s x", "pexpire s 50")
        form = SET_FORM.pack(options, how, number)
        commands = [(Entry(Op.SETEX, 0, key, pack_args([b"new", form])),) for key in (b"k", b"s", b"none")]
        found.append((ask(kv, T, *commands), kv.digest()))
    assert found[0] == found[1]


# ------------------------------------------------------------------------------------------------- when a key has ended


@both
def test_a_write_removes_what_has_ended_first(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, "set n 5", "set a old", "set b new", "sadd s x", *(f"pexpire {key} 100" for key in "nas"))
    assert ask(kv, T + 100, "incr n", "ttl n") == [integer(6), integer(0)]
    assert ask(kv, T + 101, "incr n", "sadd s y", "scard s") == [integer(1), integer(1), integer(1)]
    assert ask(kv, T + 101, "ttl n", "ttl s") == [integer(-1), integer(-1)]
    assert ask(kv, T + 101, "rename a b", "get b") == [b"-ERR no such key\r\n", b"$3\r\nnew\r\n"]


@both
@pytest.mark.parametrize("text", ["get k", "exists k", "ttl k", "type k", "mget other k", "strlen k"])
def test_a_read_of_an_ended_key_has_no_answer_and_no_effect(machine: Machine, text: str) -> None:
    kv = machine()
    ask(kv, T, "set k v", "set other 1", "pexpire k 100")
    before = kv.digest()
    asked = [command("get other"), command(text), command("get other")]
    assert kv.apply_batch(batch(T + 101, *asked), [3]) == [b"$1\r\n1\r\n" * 2]
    assert list(kv.unanswered) == [Unanswered(0, 1, 7)]
    assert kv.apply_batch(batch(T + 101, *asked), []) == []
    assert list(kv.unanswered) == []
    assert kv.digest() == before
    assert ask(kv, T + 100, "get k") == [b"$1\r\nv\r\n"], "nobody has seen it gone"
    (reply,) = ask(kv, T + 101, as_write(command(text)))
    assert reply == ask(machine(), T, "set other 1", text)[1]
    assert ask(kv, T, "get k") == [b"$-1\r\n"], "a clock that is behind must not bring it back"


@both
def test_a_read_in_a_batch_with_a_write_of_its_key_is_answered(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, "set k v", "pexpire k 100")
    assert ask(kv, T + 101, "get k", "set k w", "get k") == [b"$-1\r\n", b"+OK\r\n", b"$1\r\nw\r\n"]
    assert list(kv.unanswered) == []


@both
def test_commands_on_all_keys_skip_what_has_ended(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, *(f"set k{at} v" for at in range(20)), *(f"pexpire k{at} 100" for at in range(1, 20)))
    assert len(ask(kv, T, "keys *")[0].split(b"k")) == 21
    assert ask(kv, T + 101, "keys *", "randomkey", "dbsize", "scan 0 count 50") == [
        b"*1\r\n$2\r\nk0\r\n",
        b"$2\r\nk0\r\n",
        integer(20),
        b"*2\r\n$1\r\n0\r\n*1\r\n$2\r\nk0\r\n",
    ]
    ask(kv, T, "del k0")
    assert ask(kv, T + 101, "randomkey") == [b"$-1\r\n"]


@both
def test_a_sweep_removes_only_what_has_ended(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, *(f"set {key} v" for key in "abc"), "pexpire a 100", "pexpire b 101")
    swept = tuple(Entry(Op.SWEEP, 0, key, b"") for key in (b"a", b"b", b"c", b"none"))
    assert ask(kv, T + 101, swept, "dbsize") == [b"+OK\r\n", integer(2)]
    assert kv.count_ends() == (1, 1)


@both
def test_nothing_ends_in_a_batch_without_a_time(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, "set n 5", "pexpire n 100")
    assert ask(kv, 0, "incr n", "get n") == [integer(6), b"$1\r\n6\r\n"]


@both
@pytest.mark.parametrize(
    ("change", "later_ms", "runs"),
    [("ttl k", 100, True), ("ttl k", 101, False), ("pexpire k 200", 0, False), ("persist k", 0, False)],
)
def test_a_watched_key_that_ends_counts_as_changed(machine: Machine, change: str, later_ms: int, runs: bool) -> None:
    kv, who = machine(), b"w" * 16
    ask(kv, T, "set k v", "pexpire k 100")
    ask(kv, T, (Entry(Op.WATCH, 0, b"k", pack_args([who])),), change)
    transaction = exec_command(Op.EXEC, Op.WATCH, who, [b"k"], [command("exists k")])
    assert ask(kv, T + later_ms, transaction) == [b"*1\r\n:1\r\n" if runs else b"*-1\r\n"]


FORMS = (
    *(
        "set {0} 1",
        "get {0}",
        "del {0}",
        "incr {0}",
        "append {0} 1",
        "mset {0} 1 {1} 2",
        "mget {0} {1}",
        "exists {0} {1}",
    ),
    *("sadd {0} x", "srem {0} x", "type {0}", "rename {0} {1}", "getset {0} 5", "setnx {0} 7", "strlen {0}", "keys *"),
    *("set {0} v px {2}", "psetex {0} {2} v", "set {0} v keepttl", "set {0} v px {2} nx", "set {0} v xx get keepttl"),
    *("pexpire {0} {2}", "pexpire {0} {2}", "pexpire {0} {2} gt", "persist {0}", "pttl {0}", "getex {0} px {2}"),
)


def some_command(rng: Random) -> Command:
    """One on few keys, half of them with an end that comes soon."""
    one, two = rng.sample("abcde", 2)
    found = command(rng.choice(FORMS).format(one, two, rng.randrange(1, 100)))
    return as_write(found) if rng.random() < 0.1 else found


@pytest.mark.parametrize("seed", range(10))
def test_the_versions_agree_while_clocks_jump(seed: int) -> None:
    rng = Random(seed)
    machines = [parameter.values[0]() for parameter in VERSIONS]  # type: ignore[operator]  # each is a class
    unheard = PyKv()
    unanswered = 0
    for step in range(500):
        commands = [some_command(rng) for _ in range(rng.randrange(1, 5))]
        packed = batch(T + step * 5 + rng.randrange(-200, 200), *commands)
        answers = [kv.apply_batch(packed, [1] * len(commands)) for kv in machines]
        unheard.apply_batch(packed, [])
        assert all(answer == answers[0] for answer in answers)
        assert all(list(kv.unanswered) == list(machines[0].unanswered) for kv in machines)
        assert len({kv.digest() for kv in (*machines, unheard)}) == 1
        unanswered += len(machines[0].unanswered)
    assert unanswered > 10


@pytest.mark.parametrize("verb", ["expire", "pexpire"])
@pytest.mark.parametrize("option", ["", "nx", "y" * 40])
def test_the_versions_agree_on_the_transaction_of_a_rate_limiter(verb: str, option: str) -> None:
    machines = [parameter.values[0]() for parameter in VERSIONS]  # type: ignore[operator]  # each is a class
    for number in (1, 50, 0, -1, "01", "x", (1 << 40) - 1, 1 << 40, I64_MAX):
        queued = [command(each.strip()) for each in ("incr k", f"{verb} k {number} {option}", f"{verb} none {number}")]
        transaction = exec_command(Op.EXEC, Op.WATCH, bytes(16), [], queued)
        for now_ms in T, T + 1, T + 1_001:
            answers = [ask(kv, now_ms, transaction, "pexpiretime k") for kv in machines]
            assert all(answer == answers[0] for answer in answers) and len({kv.digest() for kv in machines}) == 1


# ----------------------------------------------------------------------------------------------------------- snapshots


@both
def test_a_saved_state_has_the_ends(machine: Machine) -> None:
    kv = machine()
    ask(kv, T, "set a 1", "sadd b 1", "set c 1", "pexpire a 100", "pexpire b 200")
    wanted = kv.digest()
    frozen = kv.freeze()
    ask(kv, T, "pexpire a 300", "persist b", "pexpire c 5", "set d 1", "pexpire d 1")
    chunks = list(frozen)
    for saved in (chunks, [b"".join(chunks)]):
        copy = machine()
        ask(copy, T, "set z 1", "pexpire z 1")
        copy.load(saved)
        assert copy.digest() == wanted
        assert ask(copy, T, "pttl a", "pttl b", "pttl c", "pttl z") == [*map(integer, (100, 200, -1, -2))]
    again = copy.freeze()
    assert list(again)
    assert again.digest() == frozen.digest()
    ask(copy, T, "pexpire a 101")
    other = copy.freeze()
    assert list(other)
    assert other.digest() != frozen.digest()


@both
@pytest.mark.parametrize(
    "records", [[(b"a", 0, b"1"), (b"a", 5, b"short")], [(b"a", 5, bytes(8))], [(b"a", 0, b"1"), (b"b", 5, bytes(8))]]
)
def test_a_malformed_expiry_time_is_refused(machine: Machine, records: list[tuple[bytes, int, bytes]]) -> None:
    with pytest.raises(StorageError, match="the saved state"):
        machine().load(save_records(records))
