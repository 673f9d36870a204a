"""Fuzzes the replicated commands with atheris: `python -m tests.search fuzz-commands [libFuzzer flags]`.

An input is text in the form of the Redis corpus, with the abbreviations of `words_of`. The budget is scaled down, so
that small states reach it. Scripts have a target of their own.
"""

import gc
import re
import sys
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from random import Random
from types import FunctionType
from unittest.mock import patch

import hiredis

from epaxos.command import HEADER, LAST_VERSION, Batch, Command
from epaxos.ids import BatchNumber
from epaxos.kv.commands.transactions import WATCHER_BYTES, exec_command
from epaxos.kv.keyspace import budget
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv, PyKv
from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.parse.commands import packed_bytes, plan
from epaxos.kv.parse.items import Blocking, ParseLimits
from epaxos.packing import pack_commands
from tests.e2e.redis_corpus import conversations

SCALED = {"STEPS": 20_000, "REPLY_BYTES": 1 << 16, "BATCH_BYTES": 1 << 17}
OVER = b"-ERR over budget"
COMMAND_S = 1.0
"""The CPU time of a command under the scaled budget, with instrumentation."""
LINES = 24
_LIMITS = ParseLimits(key_bytes=65_535, value_bytes=1 << 16, packed_commands=1, packed_bytes=1 << 16)
_MANY = re.compile(rb"(.{0,8})([\^#%])(\d{1,5})", re.DOTALL)
_EXTREME = b"9^4301 0^5000 a^30000 *a^500 ?^500 %300 -20000 33554431 1e4932 1e-4940 18446744073709551615 -0 nan"

_HASH, _SET = "hset k f a^40000; hset k b^40000 c^9000; hset k c^40000 1", "sadd k a^40000; sadd k b^40000"
_LIST, _SORTED = "rpush k a^40000; rpush k b^40000", "zadd k 1 a^40000; zadd k 2 b^40000"
_STREAM = "xadd k 1 f a^40000; xadd k 2 f b^40000; xgroup create k g 0"
_READ = "; xreadgroup group g c^40000 count 1 streams k >"
TOO_MUCH = [
    f"{state}; {last}".replace("; ", "\n").encode()
    for state, lasts in {
        "set k a^40000; append k a^40000": "get k, getdel k, getset k v, getex k ex 9, set k v get ex 9, substr k 0 -1",
        "set k a^99": "mget k#999, setrange k 999999 x, setbit k 9999999 1",
        "set a^30000 1": f"keys *{'a?' * 99}b*, scan 0 match *a^999",
        _HASH: "hgetall k, hkeys k, hmget k f f, hscan k 0, hrandfield k -9 withvalues",
        _SET: "smembers k, spop k 2, sscan k 0, sunion k, srandmember k -9, srandmember k -9223372036854775807",
        "sadd k %3000": "zunion 9 k#9, zinterstore d 9 k#9, zdiff 9 k#9, sdiff k %9, sunionstore d k, copy k d",
        _LIST: "lrange k 0 -1, lpop k 2, lmpop 1 k right count 2",
        "rpush k %3000": "lrem k 0 a^40000, lpos k a^40000, linsert k before a^40000 b",
        _SORTED: "zrange k 0 -1, zpopmax k 2, zmpop 1 k min count 2, zrandmember k -9 withscores, zscan k 0",
        _STREAM: "xrange k - +, xread streams k k 1 1, xreadgroup group g c streams k >, xinfo stream k",
        _STREAM + _READ: "xreadgroup group g d streams k k > 0, xclaim k g d 0 1 1",
        _STREAM + _READ * 2: "xpending k g - + 9, xautoclaim k g d 0 0, xinfo stream k full count 1",
    }.items()
    for last in lasts.split(", ")
]
"""Inputs whose last command exceeds the scaled budget."""


def words_of(line: bytes) -> list[bytes]:
    """Return the words of a line: `~` is empty, `a^3` is `aaa`, `a#3` is `a a a`, and `a%3` is `a0 a1 a2`."""
    words: list[bytes] = []
    for word in line.split(b" "):
        many = _MANY.fullmatch(word)
        if many is None:
            words.append(b"" if word == b"~" else word)
        elif many[2] == b"^":
            words.append(many[1] * int(many[3]))
        else:
            words += (
                many[1] + b"%d" % at * (many[2] == b"%") for at in range(min(int(many[3]), 3000 - len(words) + 9))
            )
    return words or [b""]


def _commands(data: bytes) -> Iterator[Command]:
    queued: list[Command] | None = None
    for line in data.split(b"\n")[:LINES]:
        planned = plan(words_of(line), _LIMITS._replace(dialect=2 + len(line) % 2))
        found = [planned] if type(planned) is tuple else []
        if isinstance(planned, Blocking):
            found = [each for each in (planned.first, planned.opening, planned.after(b"*-1\r\n")) if each]
        if line == b"multi":
            queued = []
        elif line == b"exec" and queued:
            yield exec_command(Op.EXEC, Op.WATCH, bytes(WATCHER_BYTES), (), queued[:16])
            queued = None
        elif queued is None:
            yield from found
        else:
            queued += found


def _batch(number: int, command: Command) -> Batch:
    return Batch.of(
        BatchNumber(0, 1, number), pack_commands(bytes(16), [command]), 0, 10**12 + 300 * number, LAST_VERSION
    )


def check(data: bytes, command_s: float = float("inf")) -> list[bytes]:
    """Run an input and return its replies.

    Both implementations must agree. A third machine builds no replies and skips what was over the budget.
    """
    pure, compiled, silent, found = PyKv(), Kv(), Kv(), []
    with patch.multiple(budget, **SCALED):
        for number, command in enumerate(_commands(data)):
            batch, began_s = _batch(number, command), time.process_time()
            assert pure.growth(batch.data[HEADER.size :]) == compiled.growth(batch.data[HEADER.size :])
            (reply,) = pure.apply_batch(batch, [1])
            assert time.process_time() - began_s < command_s, f"command {number} is too slow"
            assert compiled.apply_batch(batch, [1]) == [reply]
            assert len(reply) <= budget.REPLY_BYTES + 1024 + 8 * packed_bytes(command)
            reader = hiredis.Reader(notEnoughData=...)
            reader.feed(reply)
            assert pure.unanswered or (reader.gets() is not ... and not reader.has_data())
            if reply.startswith(OVER):
                swept = (entry._replace(op=Op.SWEEP, flags=entry.flags & 0x0F, payload=b"") for entry in command)
                batch = _batch(number, tuple(swept))
            silent.apply_batch(batch, ())
            if number == len(data) % LINES:
                compiled.load(list(compiled.freeze()))
            found.append(reply)
    assert pure.digest() == compiled.digest() == silent.digest()
    return found


@cache
def seeds() -> list[bytes]:
    """Return the first inputs. Parts of the corpus keep their conversation's first lines, which make its keys."""
    parts = (lines[:8] + lines[at : at + 16] for lines in conversations().values() for at in range(8, len(lines), 16))
    names = (b"%b k%b" % (name, b" 1" * (abs(spec.arity) - 2)) for name, spec in TABLE.items() if spec.op)
    return [*TOO_MUCH, *("\n".join(part).encode() for part in parts), *names]


def mutate(data: bytes, most_bytes: int, seed: int) -> bytes:
    """Change words and lines, since most changes of single bytes end in the parser."""
    import atheris

    rng = Random(seed)
    lines = [line.split(b" ") for line in data.split(b"\n")]
    for _ in range(rng.randint(1, 4)):
        words, other = rng.choice(lines), rng.choice(rng.choice(seeds()).split(b"\n")).split(b" ")
        at, kind = rng.randint(1, len(words)), rng.randrange(7)
        word = b"".join(words[at : at + 1]) or b"1"
        if kind == 0:
            lines.insert(rng.randint(0, len(lines)), other[:1] + words[1:2] + other[2:])
        elif kind == 1:
            lines += [[b"multi"], *[words] * rng.randint(1, 4), [b"exec"]]
        elif kind == 2:
            words[at : at + 1] = [atheris.Mutate(word, len(word) + 8)]
        elif kind == 3:
            words[at : at + 1] = [word + rng.choice((b"#2", b"#200", b"^4400", b"%140"))]
        else:
            choices = (other, rng.choice(lines), _EXTREME.split())[kind - 4]
            words[at : at + rng.randrange(3)] = [rng.choice(choices)]
    return b"\n".join(map(b" ".join, lines))[:most_bytes]


def main() -> None:
    """Fuzz, and keep the inputs that reach new code under `build/fuzz`."""
    import atheris

    guided = ("epaxos.kv.commands", "epaxos.kv.keyspace", "epaxos.kv.parse")
    for each in gc.get_objects():
        if type(each) is FunctionType and str(each.__module__).startswith(guided):
            atheris.instrument_func(each)
    corpus = Path("build", "fuzz", "commands")
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)

    def run(data: bytes) -> None:
        check(data, COMMAND_S)

    flags = ["-max_len=1024", "-len_control=0", "-rss_limit_mb=1024", "-entropic_scale_per_exec_time=1"]
    atheris.Setup([sys.argv[0], *flags, *sys.argv[1:], str(corpus)], run, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
