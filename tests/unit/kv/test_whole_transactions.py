"""A transaction that reaches a limit has no effect at all."""

import tracemalloc
from random import Random

import hiredis
import pytest

from epaxos.command import ALLOWANCE_SINCE, Allowance, Entry, whole
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.channels import CHANNEL
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import OPERATIONS, PyKv
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking
from epaxos.kv.scripting.calls import sha1
from tests.e2e.redis_corpus import conversations
from tests.support.kv import LIMITS, both, command
from tests.support.kv_allowed import AMPLE, FIRST_TRY, MIB, WATCHER, batch, count_down, run, transaction
from tests.support.kv_scripts import evaluated
from tests.support.kv_types import random_commands

ENDLESS = count_down(1)
OVER_BUDGET = command("srandmember some -100000000")
"""It needs a member under `some`."""
READS = {
    b"string": b"get",
    b"hash": b"hgetall",
    b"set": b"smembers",
    b"list": b"lrange 0 -1",
    b"zset": b"zrange 0 -1 withscores",
    b"stream": b"xinfo stream",
}


def content(kv):
    """Return all that clients can read, without the order of fields and members, which an undoing may change."""

    def ask(*words):
        reader = hiredis.Reader()
        reader.feed(run(kv, plan(words, LIMITS))[0])
        return reader.gets()

    found = {}
    for key in ask(b"keys", b"*"):
        kind = ask(b"type", key)
        verb, *rest = READS[kind].split()
        value = ask(verb, *rest, key, b"full", b"count", b"0") if kind == b"stream" else ask(verb, key, *rest)
        if kind == b"hash":
            value = dict(zip(value[::2], value[1::2], strict=True))
        found[key] = kind, set(value) if kind == b"set" else value, ask(b"pexpiretime", key)
    return found


def sequences():
    """Yield lists of commands that meet values of their types: the titles of the corpus, and random commands."""
    for lines in conversations().values():
        planned = (plan([b"" if word == "~" else word.encode() for word in line.split(" ")], LIMITS) for line in lines)
        firsts = (each.first if isinstance(each, Blocking) else each for each in planned)
        yield [each for each in firsts if type(each) is tuple]
    yield random_commands(1, 1_000)


@both
@pytest.mark.parametrize("is_frozen", [False, True])
def test_every_command_is_undone_with_its_transaction(machine, is_frozen):
    rng = Random(1)
    for commands in sequences():
        kv = machine()
        at = 0
        while at < len(commands):
            queued = commands[at : at + rng.choice((1, 3, 8))]
            at += len(queued)
            run(kv, "sadd some member")
            before = content(kv)
            digest = kv.digest()
            frozen = kv.freeze() if is_frozen else None
            (reply,) = run(kv, transaction(*queued, "del some", "sadd some 1", OVER_BUDGET, "del some"))
            assert reply.endswith(b"No command of the transaction has taken effect\r\n")
            if frozen is not None:
                (copy := PyKv()).load(frozen)
                assert copy.digest() == digest
            assert content(kv) == before, queued
            run(kv, *queued)


MOVES = (
    *("rename a b", "rename b a", "renamenx a c", "rename c a", "sadd a x", "srem a 1 2 x", "spop b 9", "del b"),
    *("smove a b 1", "smove b a 3", "sunionstore a a b", "copy b a replace", "set b text", "append a x", "expire a 0"),
    *("rpush c x", "lrem c 0 x", "flushall", "flushall wrongly"),
)


@both
def test_values_that_move_between_keys_are_undone(machine):
    rng = Random(2)
    kv = machine()
    run(kv, "sadd a 1 2", "sadd b 3", "expire a 100")
    before = content(kv)
    for _ in range(1_000):
        queued = rng.choices(MOVES, k=5)
        frozen = kv.freeze() if rng.random() < 0.5 else None
        run(kv, transaction(*queued, "sadd some 1", OVER_BUDGET))
        del frozen
        assert content(kv) == before, queued


def test_an_operation_that_declares_no_charge_runs_without_a_budget():
    seen = set()
    for commands in sequences():
        kv = PyKv()
        kv.begin(batch("get k"))
        budget = kv.store.budget
        for each in commands:
            budget.begin(each)
            is_free = not OPERATIONS[each[0].op].charges(each[0])
            if is_free:
                seen.add(each[0].op)
                budget.steps = budget.reply_bytes = 0
            kv.apply(each)
            assert not is_free or not (budget.is_stopped or budget.grown), each
    declared = {op for op, each in OPERATIONS.items() if not each.charges(Entry(op, 0, b"", b""))}
    assert declared - seen <= {Op.SAY, Op.PUBLISH}


@both
@pytest.mark.parametrize("stopped", [ENDLESS, OVER_BUDGET], ids=["a script", "a read"])
@pytest.mark.parametrize("place", range(3))
def test_a_limit_undoes_the_commands_before_it_and_runs_none_after_it(machine, stopped, place):
    run(kv := machine(), "sadd some 1", "rpush orders a b")
    before = content(kv)
    queued = [evaluated("redis.call('RPOPLPUSH', KEYS[1], KEYS[2])", b"orders", b"archive"), "del orders"]
    queued.insert(place, stopped)
    assert run(kv, transaction(*queued))[0].startswith(b"-ERR") and content(kv) == before
    assert run(kv, transaction(*queued), version=ALLOWANCE_SINCE)[0].startswith(b"*3") and b"orders" not in content(kv)


@both
def test_an_error_of_the_program_undoes_nothing(machine):
    failing = evaluated("redis.call('INCR', KEYS[1]) error('no')", b"n")
    (reply,) = run(kv := machine(), transaction("incr n", "lpush n x", failing, "incr n", "get n"))
    assert reply.startswith(b"*5\r\n:1\r\n-WRONGTYPE") and kv.get(b"n") == b"3"


class Heard(list):
    def on_message(self, message):
        self.append(message.args[-1])

    def on_bundle(self, bundle):
        self.append(bundle)

    __hash__ = object.__hash__


@both
def test_only_a_transaction_that_takes_effect_sends_messages_and_notifications(machine):
    kv = machine()
    heard = Heard()
    for channel in b"news", b"__keyspace@0__:n":
        kv.channels.listen(CHANNEL + channel, heard)
    queued = (
        "publish news first",
        "set n 1",
        evaluated("redis.call('PUBLISH', 'news', 'second')", b"n", CHANNEL + b"news"),
    )
    run(kv, transaction(*queued, ENDLESS))
    assert heard == []
    run(kv, transaction(*queued, count_down(2)))
    assert heard == [b"first", b"set", b"second"]


@both
def test_an_undone_script_still_tells_of_the_expired_key_that_it_has_removed(machine):
    run(kv := machine(), "set n 1 px 5")
    kv.channels.listen(CHANNEL + b"__keyspace@0__:n", heard := Heard())
    run(kv, whole(evaluated("redis.call('GET', 'n') string.rep('x', 1e9)")), time_ms=9)
    assert (len(kv), len(heard)) == (0, 1)


@both
def test_stored_scripts_are_undone(machine):
    def load(source):
        return (Entry(Op.SCRIPT_LOAD, 0, b"scripts", pack_args((source,))),)

    run(kv := machine(), load(b"return 1"))
    before = kv.digest()
    run(kv, transaction(whole((Entry(Op.SCRIPT_FLUSH, 0, b"", b""),)), load(b"return 2"), ENDLESS))
    assert kv.digest() == before and kv.script(sha1(b"return 1"))


@both
def test_only_a_postponed_transaction_keeps_its_watched_keys(machine):
    watch = (Entry(Op.WATCH, 0, b"n", pack_args((WATCHER,))),)
    long = transaction("incr n", count_down(2_000), watched=[b"n"])
    run(kv := machine(), watch)
    assert run(kv, long, allowance=FIRST_TRY) == [b""]
    assert run(kv, long, allowance=AMPLE) == [b"*2\r\n:1\r\n:1\r\n"]
    run(kv, watch, transaction("incr n", ENDLESS, watched=[b"n"]))
    assert run(kv, long, allowance=AMPLE) == [b"*-1\r\n"]


@pytest.mark.parametrize(
    "line", ["rename set other", "smove set other 1", "sinterstore other set none", "ltrim set 0 0"]
)
def test_a_transaction_copies_no_set(line):
    run(kv := PyKv(), "sadd set " + " ".join(map(str, range(50_000))))
    tracemalloc.start()
    try:
        run(kv, transaction(line, "get k"))
        assert tracemalloc.get_traced_memory()[1] < MIB // 10
    finally:
        tracemalloc.stop()


@both
@pytest.mark.parametrize("size_bytes", [4_000, 50_000])
@pytest.mark.parametrize("lines", ["setbit # 0 1", "append # x;setrange # 9 y", "expire # 9;rename # #2;append #2 x"])
@pytest.mark.parametrize("last", ["get k", OVER_BUDGET], ids=["applied", "undone"])
def test_a_transaction_keeps_no_second_copy_of_the_strings_that_it_edits(machine, size_bytes, lines, last):
    """Admission reserves nothing for such copies, so they could double the state at every replica."""
    keys = [f"k{at}" for at in range(100)]
    edits = batch(transaction(*(line.replace("#", key) for key in keys for line in lines.split(";")), last))
    peaks = []
    for length in 1, size_bytes:
        tracemalloc.start()
        try:
            run(kv := machine(), "sadd some 1", *(f"set {key} {'v' * length}" for key in keys))
            before_bytes = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            kv.apply_batch(edits, [1])
            peaks.append(tracemalloc.get_traced_memory()[1] - before_bytes)
        finally:
            tracemalloc.stop()
    assert peaks[1] - peaks[0] < len(keys) * size_bytes / 3


EDITS = (
    *("append a x", "append b " + "y" * 600, "setrange a 700 zz", "setrange b 4090 far", "setrange a 5000 far"),
    *("setbit a 0 1", "setbit b 8000 1", "setbit a x 1", "rename a b", "rename b a", "copy a b replace", "del a"),
    *("expire a 100", "set a " + "w" * 600, "getset b short", "flushall"),
)


@both
@pytest.mark.parametrize("size_bytes", [600, 4_090, 5_000])
def test_edits_of_strings_are_undone(machine, size_bytes):
    rng = Random(3)
    for _ in range(150):
        run(kv := machine(), f"mset a {rng.randbytes(size_bytes // 2).hex()} b {'b' * size_bytes}", rng.choice(EDITS))
        before = kv.digest()
        frozen = kv.freeze() if rng.random() < 0.5 else None
        queued = rng.choices(EDITS, k=6)
        run(kv, transaction(*queued, "sadd some 1", OVER_BUDGET))
        if frozen is not None:
            (copy := PyKv()).load(frozen)
            assert copy.digest() == before, queued
        assert kv.digest() == before, queued


@both
def test_the_journal_of_a_flush_counts_against_the_room(machine):
    run(kv := machine(), "mset " + " ".join(map(str, range(20_000))))
    recorded = transaction("flushall", "get k")
    assert run(kv, recorded, allowance=Allowance(3 * MIB))[0].startswith(b"-OOM") and len(kv) == 10_000
    tracemalloc.start()
    try:
        assert run(kv, recorded, allowance=Allowance(4 * MIB)) == [b"*2\r\n+OK\r\n$-1\r\n"]
        assert 2 * MIB < tracemalloc.get_traced_memory()[1] < 5 * MIB
    finally:
        tracemalloc.stop()
    run(kv, "mset " + " ".join(map(str, range(20_000))))
    run(kv, transaction("flushall", "set k 1"), allowance=Allowance(MIB))
    assert len(kv) == 1, "without a later command that may reach a limit, it needs no journal"
