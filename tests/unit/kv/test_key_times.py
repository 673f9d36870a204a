"""The time of a key: a timed command runs no earlier than the last timed write of its keys, in every kind of store."""

from random import Random

import pytest

from epaxos.command import HEADER, KEY_TIMES_SINCE, SET_BACK, Batch, Entry, whole, writing
from epaxos.errors import ProtocolError, StorageError
from epaxos.ids import BatchNumber
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.transactions import WATCHER_BYTES, exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import OPERATIONS, PyKv
from epaxos.kv.saved import load_records, save_records
from epaxos.packing import conflicting, count_commands, pack_commands
from tests.support.kv import SECRET, VERSIONS, both, command
from tests.support.kv_timed import T

DAY_MS = 86_400_000
NOW = "local t = redis.call('TIME') local now = t[1] * 1000 + t[2] / 1000 "


def script(source, *keys):
    first, *others = (key.encode() for key in keys)
    args = pack_args((source.encode(), b"%d" % len(keys), first, *others))
    return (Entry(Op.EVAL, 0, first, args), *(Entry(Op.EVAL, 0, key, b"") for key in others))


def multi(*commands):
    return exec_command(Op.EXEC, Op.WATCH, bytes(WATCHER_BYTES), (), [*map(planned, commands)])


def planned(asked):
    return command(asked) if isinstance(asked, str) else asked


def packed(*asked):
    return pack_commands(SECRET, [*map(planned, asked)])


def batch(time_ms, *asked, version=KEY_TIMES_SINCE, number=1):
    return Batch.of(BatchNumber(0, 1, number), packed(*asked), 0, time_ms, version)


def run(kv, time_ms, *asked, version=KEY_TIMES_SINCE):
    """Return the reply to the last command."""
    return kv.apply_batch(batch(time_ms, *asked, version=version), [1] * len(asked))[-1]


def times(kv):
    return {key.decode(): time_ms - T for key, time_ms in load_records(kv.save()).times.items()}


def ends(kv):
    return {key.decode(): time_ms - T for key, time_ms in load_records(kv.save()).expires.items()}


RENEWALS = {
    "expire": "expire k 5",
    "pexpire-lt": "pexpire k 5000 lt",
    "set": "set k w px 5000",
    "set-get": "set k w px 5000 get",
    "getex": "getex k ex 5",
    "compiled-transaction": multi("set other v", "expire k 5"),
    "transaction": multi("get k", "expire k 5"),
    "script": script("return redis.call('EXPIRE', KEYS[1], 5)", "k"),
    "script-on-the-whole-state": whole(script("return redis.call('EXPIRE', 'k', 5)", "unrelated")),
    "named-key-of-such-a-script": whole(script(NOW + "return redis.call('PEXPIREAT', KEYS[1], now + 5000)", "k")),
}


@both
@pytest.mark.parametrize("renewal", RENEWALS.values(), ids=RENEWALS)
def test_a_late_renewal_counts_from_the_time_of_its_key(machine, renewal):
    run(kv := machine(), T + 10_000, "set k v ex 6")
    run(kv, T, renewal)
    assert (ends(kv), times(kv)["k"]) == ({"k": 15_000}, 10_000)


@both
@pytest.mark.parametrize("renewal", RENEWALS.values(), ids=RENEWALS)
def test_a_batch_below_version_11_neither_reads_nor_leaves_a_time(machine, renewal):
    run(kv := machine(), T + 10_000, "set k v ex 6")
    run(kv, T, renewal, "set new v ex 5", "xadd stream * f v", version=KEY_TIMES_SINCE - 1)
    assert (ends(kv), times(kv)) == ({"k": 5_000, "new": 5_000}, {"k": 10_000})


@both
@pytest.mark.parametrize("renewal", RENEWALS.values(), ids=RENEWALS)
def test_set_back_replaces_a_time_from_wrong_clocks(machine, renewal):
    run(kv := machine(), T + DAY_MS, "set k v ex 6")
    assert kv.finds_later(packed(renewal), T + 1_000)
    kv.apply_batch(batch(T, renewal).set_back(), ())
    assert (ends(kv), times(kv)["k"]) == ({"k": 5_000}, 0)


@both
def test_a_time_from_wrong_clocks_does_not_end_a_key_that_a_transaction_renames(machine):
    run(kv := machine(), T + DAY_MS, "set count 0 ex 6")
    run(kv, T, "set new v ex 5")
    swap = multi("rename new k", "incr count")
    assert kv.finds_later(packed(swap), T + 1_000)
    kv.apply_batch(batch(T, swap).set_back(), ())
    assert ends(kv)["k"] == 5_000


@both
def test_finds_later_ignores_plain_commands_and_other_keys_and_survives_a_load(machine):
    run(kv := machine(), T + DAY_MS, "set k v ex 6")
    (loaded := machine()).load(kv.freeze())
    assert loaded.finds_later(packed("pttl k"), T)
    assert not loaded.finds_later(packed("incr k", "expire other 5"), T)
    assert not loaded.finds_later(packed("pttl k"), T + DAY_MS)


@both
def test_pttl_time_and_stream_ids_are_never_before_the_time_of_their_key(machine):
    run(kv := machine(), T + 30, "set k v px 1000", "xgroup create s g 0 mkstream")
    assert run(kv, T, "pttl k") == b":1000\r\n"
    assert run(kv, T, script(NOW + "return now", "k")) == b":%d\r\n" % (T + 30)
    assert b"%d-0" % (T + 30) in run(kv, T, "xadd s * f v")


@both
@pytest.mark.parametrize("first", ["set a v", "get a"], ids=["compiled", "pure"])
def test_the_keys_of_a_late_transaction_end_together(machine, first):
    run(kv := machine(), T + 500, "set a v", "set b v ex 9")
    run(kv, T, multi(first, "expire a 5", "expire b 5"))
    assert ends(kv) == {"a": 5_500, "b": 5_500}


@both
def test_the_time_of_a_key_expires_no_other_key(machine):
    run(kv := machine(), T, "set lock first ex 600")
    run(kv, T + DAY_MS, "set page v ex 60")
    assert run(kv, T, "expire page 60", "set lock second nx ex 600") == b"$-1\r\n"
    assert run(kv, T, whole(script("return redis.call('GET', 'lock')", "page"))) == b"$5\r\nfirst\r\n"
    assert b"lock" in run(kv, T, multi("expire page 60", "keys l*"))


FAILURES = {
    "option": "expire k 5 sooner",
    "overflow": "expire k 9223372036854775807",
    "getex": "getex k ex 0",
    "type": "xadd k * f v",
    "in-a-transaction": multi("expire k 5 sooner"),
    "script": script("return redis.call('LPUSH', KEYS[1], 'x')", "k"),
    "undone-script": script("redis.call('EXPIRE', KEYS[1], 5) redis.call('GET', 'undeclared')", "k"),
    "undone-delete": script("redis.call('DEL', KEYS[1]) redis.call('GET', 'undeclared')", "k"),
    "script-on-the-whole-state": whole(script("error('no')", "k")),
}


@both
@pytest.mark.parametrize("spans", [(), (1,)])
@pytest.mark.parametrize("setting", ["set k v", "set k v ex 60"])
@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
def test_a_command_that_fails_leaves_the_state_as_it_was(machine, spans, setting, failure):
    run(kv := machine(), T, setting)
    before = kv.digest()
    replies = kv.apply_batch(batch(T + 50, failure), spans)
    assert all(b"-" in reply for reply in replies)
    assert kv.digest() == before


@both
def test_a_script_that_writes_and_then_returns_an_error_leaves_its_time(machine):
    limiter = script("redis.call('INCR', KEYS[1]) return redis.error_reply('too many')", "hits", "unwritten")
    run(kv := machine(), T + 7, "set unwritten v", limiter)
    assert times(kv) == {"hits": 7}


@both
def test_reads_and_plain_writes_leave_no_time_and_keep_the_one_that_is_there(machine):
    run(kv := machine(), T, "set k 1 ex 60", "set plain v")
    run(kv, T + 50, "pttl k", "incr k", "set k 2", "pttl plain", "append plain v")
    assert times(kv) == {"k": 0}


@both
@pytest.mark.parametrize("removal", ["del k", "rename k other", "flushall", "pexpire k 0", "set k v pxat 1"])
def test_the_time_goes_with_its_key(machine, removal):
    run(kv := machine(), T, "set k v ex 60")
    run(kv, T, removal, "set k again")
    assert times(kv) == {}


@both
def test_times_stay_with_their_keys_while_holes_close_and_a_snapshot_is_read(machine):
    kv, kept = machine(), range(0, 3_000, 50)
    for at in range(3_000):
        run(kv, T + at, f"set {at} v ex 600")
    run(kv, T, *(f"del {at}" for at in range(3_000) if at not in kept))
    frozen = kv.freeze()
    run(kv, T + 9_000, *(f"expire {at} 600" for at in kept))
    (loaded := machine()).load(frozen)
    assert times(loaded) == {str(at): at for at in kept}
    assert times(kv) == dict.fromkeys(map(str, kept), 9_000)


@both
def test_a_sorted_state_loads_whose_expiry_times_come_before_their_values(machine):
    kv = machine()
    run(kv, T, *(text for at in range(200) for text in (f"zadd {at} 1 m", f"expire {at} 60")))
    (loaded := machine()).load(kv.save())
    assert loaded.digest() == kv.digest()


@both
def test_a_saved_time_without_its_key_is_refused(machine):
    with pytest.raises(StorageError, match="no value"):
        machine().load(save_records([(b"k", 9, T.to_bytes(8, "little"))]))


def test_the_format_of_the_time_record_and_of_the_flag():
    run(kv := PyKv(), 0x010203, "set k v keepttl")
    assert b"".join(kv.save()).endswith(
        bytes.fromhex("09 01000000 08000000") + b"k" + bytes.fromhex("0302010000000000")
    )
    assert batch(T, "get k").set_back().data[:2] == b"\x0b\x01"


def test_only_version_11_has_the_flag_and_copies_keep_it():
    assert batch(T, "get k").set_back().with_commands(packed("get other")).data[1] == SET_BACK
    with pytest.raises(ProtocolError, match="flags 1"):
        batch(T, "get k", version=KEY_TIMES_SINCE - 1).set_back()
    with pytest.raises(ProtocolError, match="flags 3"):
        Batch(b"\x0b\x03" + batch(T, "get k").data[2:])


def test_the_timed_operations_of_version_11():
    """A change of this list changes stored states, so it needs a new cluster version."""
    assert " ".join(sorted(each.name.lower() for each in OPERATIONS.values() if each.timed)) == (
        "eval eval_ro evalsha evalsha_ro expire expireat getex pexpire pexpireat pttl setex ttl within xadd xautoclaim "
        "xclaim xgroup xinfo xpending xreadgroup xreadgroup_again"
    )


TEXTS = [
    *("set A v", "set A v px N", "set A v nx px N", "set A v xx keepttl", "set A v px N get", "set A v pxat W"),
    *("pexpire A N", "pexpire A N gt", "pexpire A N sooner", "pexpireat A W", "getex A px N", "persist A", "pttl A"),
    *("del A", "incr A", "rename A B", "copy A B replace", "mset A 1 B 2", "get A", "rpush A x", "lpop A"),
    *("xadd A * f v", "xadd S * f v", "xgroup create S g 0 mkstream", "xreadgroup group g c streams S >"),
]
SCRIPTS = [
    NOW + "redis.call('SET', KEYS[1], now) return redis.call('PTTL', KEYS[2])",
    "redis.call('DEL', KEYS[1]) redis.call('PEXPIRE', KEYS[2], 900) return redis.call('GET', 'k0')",
    "redis.call('SET', KEYS[1], 1) error('no')",
]


def random_command(rng, time_ms, *, is_queued=False):
    a, b = (f"k{at}" for at in rng.sample(range(8), 2))
    draw = rng.random()
    if draw < 0.12:
        keyed = script(rng.choice(SCRIPTS), a, b)
        return whole(keyed) if draw < 0.03 else keyed
    if draw < 0.25 and not is_queued:
        return multi(*(random_command(rng, time_ms, is_queued=True) for _ in range(2)))
    words = {"A": a, "B": b, "S": "s" + a, "N": str(rng.randrange(1, 3_000)), "W": str(time_ms + 500)}
    drawn = command(" ".join(words.get(word, word) for word in rng.choice(TEXTS).split()))
    return writing(drawn) if rng.random() < 0.1 else drawn


def random_batch(rng, number):
    time_ms = T + 40 * number - rng.choice((0, 0, 0, 50, 500, 5_000, -100))
    commands = [random_command(rng, time_ms) for _ in range(rng.choice((1, 1, 2, 4)))]
    if rng.random() < 0.1:
        return batch(time_ms, *commands, version=KEY_TIMES_SINCE - 1, number=number)
    drawn = batch(time_ms * (rng.random() > 0.02), *commands, number=number)
    return drawn.set_back() if rng.random() < 0.05 else drawn


@pytest.mark.parametrize("seed", range(10))
def test_every_legal_order_gives_one_state_with_or_without_replies_and_restarts(seed):
    rng = Random(seed)
    batches = [random_batch(rng, number) for number in range(100)]
    earlier = [
        {at for at in range(end) if conflicting(batches[at].data, each.data, HEADER.size, HEADER.size)}
        for end, each in enumerate(batches)
    ]
    digests, replies = set(), {}
    for machine in 2 * [each.values[0] for each in VERSIONS]:
        kv, done = machine(), set()
        while ready := [at for at, needs in enumerate(earlier) if at not in done and needs <= done]:
            done.add(at := rng.choice(ready))
            spans = [1] * count_commands(batches[at].data, HEADER.size) * (rng.random() < 0.7)
            if found := kv.apply_batch(batches[at], spans):
                assert replies.setdefault(at, found) == found
            if rng.random() < 0.05:
                frozen, kv = kv.freeze(), machine()
                kv.load(frozen)
        list(frozen := kv.freeze())
        digests.add((kv.digest(), frozen.digest()))
    assert len(digests) == 1
