"""The fuzz target for scripts: `python -m tests.search fuzz-lua [libFuzzer flags]`.

An input is the source of a script, the argument of a library function that parses, or the choices of a generated
program. No exception may leave the machine, the interpreter may have no fault, two machines must agree, and time and
memory must follow the counted steps.
"""

import gc
import sys
import time
from pathlib import Path
from random import Random
from types import FunctionType
from typing import Final
from unittest.mock import patch

from epaxos.command import LAST_VERSION, WHOLE, Batch, Entry
from epaxos.ids import BatchNumber
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.lua import run
from epaxos.kv.machine import PyKv
from epaxos.kv.scripting.scripts import WITH_LIMIT
from epaxos.packing import pack_commands
from tests.search.fuzz.lua_programs import wild_program

CORPUS: Final = Path(__file__).parents[2] / "e2e" / "lua_corpus.lua"
SCALE: Final = 100
"""Scripts get this fraction of their steps and bytes, so that endless ones take little time."""
BUDGET_S: Final = 3.0
"""The CPU time of one input. Instrumented code is about 20 times slower, and each input runs twice."""

_PARSING: Final = (
    b"return cjson.encode(cjson.decode(ARGV[1]))",
    b"return cmsgpack.pack(cmsgpack.unpack(ARGV[1]))",
    b"return {tonumber(ARGV[1]), tonumber(ARGV[1], 36), ARGV[1]:format(1.5, -2^63, 0/0, 'a')}",
    b"return {ARGV[1]:gsub(ARGV[1]:sub(9), ARGV[1]:sub(1, 8))}",
)


def words_of(data: bytes) -> tuple[bytes, ...]:
    """Return the arguments of EVAL for an input. Its first byte says what the others are."""
    kind, rest = data[0] % 16 if data else 0, data[1:]
    if kind == 0:
        return rest, b"0"
    if kind <= len(_PARSING):
        return _PARSING[kind - 1], b"0", rest
    choices = iter(rest)
    return wild_program(lambda count: next(choices, 0) % count).encode(), b"0"


def batch_of(words: tuple[bytes, ...], version: int = 3, number: int = 1, *, steps: int = 0) -> Batch:
    """Return a batch with one EVAL on the whole state, which may bring a limit of steps."""
    flags, words = (WHOLE | WITH_LIMIT, (*words, b"%d" % steps)) if steps else (WHOLE, words)
    packed = pack_commands(bytes(16), [(Entry(Op.EVAL, flags, b"", pack_args(words)),)])
    return Batch.of(BatchNumber(0, 1, number), packed, time_ms=1_700_000_000_000, version=version)


def check(data: bytes) -> bytes:
    """Run one input, and return its reply."""
    words = words_of(data)
    batch = batch_of(words, LAST_VERSION, steps=run.STEPS // SCALE)
    one, other = PyKv(), PyKv()
    with (
        patch.multiple(run, OBJECTS=run.OBJECTS // SCALE, BYTES=run.BYTES // SCALE),
        patch("epaxos.kv.scripting.scripts._FAULTS", ()),
    ):
        (reply,) = one.apply_batch(batch, [1])
        assert other.apply_batch(batch, [1]) == [reply], words
    assert one.digest() == other.digest(), words
    assert len(reply) + sum(map(len, one.save())) <= 2 * run.BYTES // SCALE, words
    if reply.startswith(b"-ERR the script was undone"):
        assert not len(one), words
    return reply


def _timed(data: bytes) -> None:
    began_s = time.process_time()
    check(data)
    assert time.process_time() - began_s < BUDGET_S, words_of(data)


def main() -> None:
    """Fuzz, beginning with the chosen scripts."""
    import atheris

    for function in _functions():
        atheris.instrument_func(function)
    seeds = Path("build", "fuzz", "lua")
    seeds.mkdir(parents=True, exist_ok=True)
    for number, line in enumerate(CORPUS.read_bytes().splitlines()):
        (seeds / f"chosen-{number}").write_bytes(b"\0" + line)
    for kind in range(1, 16):
        (seeds / f"random-{kind}").write_bytes(bytes((kind,)) + Random(kind).randbytes(200))
    atheris.Setup(
        [sys.argv[0], "-max_len=1024", "-timeout=300", "-rss_limit_mb=1024", *sys.argv[1:], str(seeds)], _timed
    )
    atheris.Fuzz()


def _functions() -> list[FunctionType]:
    """Return the functions whose coverage guides the fuzzer."""
    ours = ("epaxos.kv.lua", "epaxos.kv.scripting")
    return [each for each in gc.get_objects() if type(each) is FunctionType and str(each.__module__).startswith(ours)]


if __name__ == "__main__":
    main()
