"""Commands without a conflict commute: every operation of the store, with scripts, transactions and expiry."""

from random import Random

import pytest

from epaxos.command import LAST_VERSION, READ, Batch, Entry, whole
from epaxos.ids import BatchNumber
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.put_back import with_expiry
from epaxos.kv.commands.transactions import WATCHER_BYTES, exec_command
from epaxos.kv.commands.within import confined
from epaxos.kv.keyspace.channels import CHANNEL
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import OPERATIONS, PyKv
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking
from epaxos.kv.scripting.calls import sha1
from epaxos.packing import pack_commands
from epaxos.testing.checkers.commutation import difference, reordered
from tests.e2e.redis_corpus import conversations
from tests.support.kv import LIMITS, SECRET, VERSIONS, command
from tests.support.kv_scripts import evaluated
from tests.support.kv_timed import T
from tests.support.kv_types import random_commands

SCRIPTS = (
    "return redis.call('append', KEYS[1], math.random(9))",
    "return {redis.call('type', KEYS[1]), redis.call('pttl', KEYS[1]), redis.call('time')}",
    "redis.call('del', KEYS[1]) return redis.call('append', ARGV[1], 'a key that it does not name')",
    "return {redis.call('exists', ARGV[1]), redis.pcall('dbsize')}",
    "counter = (rawget(_G, 'counter') or 0) + 1 return counter",
)


def of_the_corpus():
    """Yield the commands of the Redis corpus, with all forms of those that block."""
    for line in (line for lines in conversations().values() for line in lines):
        planned = plan([b"" if word == "~" else word.encode() for word in line.split(" ")], LIMITS)
        if isinstance(planned, Blocking):
            yield from filter(None, (planned.first, planned.opening, planned.after(b"*-1\r\n")))
        elif type(planned) is tuple:
            yield planned


def of_the_server(rng, key, other, queued):
    """Return the commands that the front end makes from the state of a connection, and one that lets a key expire."""
    source, watcher = rng.choice(SCRIPTS), bytes([rng.randrange(2)]) * WATCHER_BYTES
    marks = [(Entry(op, 0, key, pack_args((watcher,))),) for op in (Op.WATCH, Op.UNWATCH)]
    name = sha1(source.encode()).decode()
    said = (Entry(Op.SAY, READ, key, pack_args((b"+PONG\r\n",))),)
    return [
        *marks,
        exec_command(Op.EXEC, Op.WATCH, watcher, [key][: rng.randrange(2)], [*queued, said]),
        *(evaluated(source, key, args=(other,), op=op) for op in (Op.EVAL, Op.EVAL_RO)),
        *(evaluated(name, key, args=(other,), op=op) for op in (Op.EVALSHA, Op.EVALSHA_RO)),
        whole(evaluated(name, key, args=(other,), op=Op.EVALSHA)),
        (Entry(Op.SCRIPT_LOAD, 0, b"scripts", pack_args((source.encode(),))),),
        whole((Entry(Op.SCRIPT_FLUSH, 0, b"", b""),)),
        (Entry(Op.TELL, 0, CHANNEL + key, pack_args((b"message", b"token"))),),
        (Entry(Op.SUBSCRIBE, READ, CHANNEL + key, pack_args((b"token",))),),
        confined(command("keys *")[0], (key[:1],)),
        (Entry(Op.SWEEP, 0, key, b""),),
        with_expiry(plan([b"lpush", key, b"job"], LIMITS), T + rng.randrange(2_000)),
        *[plan([b"pexpire", key, b"%d" % rng.randrange(1, 40)], LIMITS)] * 4,
    ]


def batches_of(commands, seed):
    """Mix in the commands of the server. The clocks of the batches differ by as much as keys live."""
    rng, mixed = Random(seed), []
    for at, each in enumerate(commands):
        mixed.append(each)
        if rng.random() < 0.3:
            near = commands[max(0, at - 5) : at + 5]
            mixed.append(rng.choice(of_the_server(rng, each[0].key, rng.choice(near)[0].key, rng.sample(near, 2))))
    return [
        Batch.of(BatchNumber(0, 1, at), pack_commands(SECRET, [each]), 0, T + at + rng.randrange(20), LAST_VERSION)
        for at, each in enumerate(mixed)
    ], {entry.op for each in mixed for entry in each}


@pytest.mark.parametrize("kv", VERSIONS)
def test_neighbours_without_a_conflict_may_change_places(kv):
    seen = set()
    for seed, commands in enumerate((list(of_the_corpus()), random_commands(1, 1_500))):
        batches, operations = batches_of(commands, seed)
        seen |= operations
        for reach in (1, 12):
            assert difference(kv, batches, reach) is None
    assert {OPERATIONS[op].name for op in OPERATIONS.keys() - seen} == set()


def test_a_command_that_reads_a_key_without_naming_it_is_found():
    class Peeking(PyKv):
        def apply(self, command):
            return super().apply(command) + (self.get(b"a") or b"")

    commands = [command("set a 1"), command("set b 1"), command("append b 2")]
    batches = [Batch.of(BatchNumber(0, 1, at), pack_commands(SECRET, [each])) for at, each in enumerate(commands)]
    assert reordered(batches, 2) == [1, 2, 0]
    assert difference(PyKv, batches, 2) is None
    assert "in another order" in difference(Peeking, batches, 2)
