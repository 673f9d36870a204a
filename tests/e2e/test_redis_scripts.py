"""Scripts in Lua, against a Redis server that runs the same."""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import pytest

from epaxos.kv.machine import PyKv
from tests.e2e.lua_scripts import random_scripts
from tests.e2e.redis_pair import Talk, redis_server
from tests.search.fuzz.lua import batch_of
from tests.search.fuzz.lua_programs import tame_program

pytestmark = pytest.mark.e2e

CORPUS: Final = Path(__file__).with_name("lua_corpus.lua")
PROGRAMS: Final = int(os.environ.get("EPAXOS_LUA_PROGRAMS", "500"))
OF_SEVERAL_LINES: Final = (
    "local function f() error('x', 2) end\n\nf()",
    "local x\nlocal y = 1\nreturn x.z",
    "return redis.call(\n'nope')",
    "--c\nreturn [==[\na]]b]==]",
    "return --[[ x\n]] 5",
    "local a = 'x\\\ny' return a",
    "return 1\n+ nil",
    "#!lua flags=no-writes\nreturn redis.call('set', 'a', 1)",
    "#!lua\nreturn 1",
    "#!lua flags=no-writes\nreturn nil .. 1",
    "#!foo\nreturn 1",
    "#!lua flags=xx\nreturn 1",
)
UNSTEADY: Final = re.compile(rb"-nan|(?<![\w.])-0(?![\w.])")
"""What Redis itself prints with or without a sign: a value that is not a number, and a zero that its compiler has
folded."""


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[Talk]:
    """A connection to a Redis server."""
    with redis_server(tmp_path) as port:
        talk = Talk(port)
        yield talk
        talk.close()


def steady(reply: bytes) -> bytes:
    """The lines of a reply without unsteady signs, and without lengths, which depend on them."""
    lines = [line for line in reply.split(b"\r\n") if not line.startswith(b"$")]
    return b"\r\n".join(UNSTEADY.sub(lambda found: found[0][1:], line) for line in lines)


def compare(redis: Talk, scripts: Iterable[str]) -> None:
    kv = PyKv()
    for script in scripts:
        words = (script.encode(), b"0")
        assert steady(kv.apply_batch(batch_of(words), [1])[0]) == steady(redis.ask(b"eval", *words)), script


def test_chosen_scripts_are_answered_as_redis_does(redis: Talk) -> None:
    compare(redis, (*CORPUS.read_text().splitlines(), *OF_SEVERAL_LINES))


@pytest.mark.parametrize("seed", range(4))
def test_random_scripts_are_answered_as_redis_does(redis: Talk, seed: int) -> None:
    compare(redis, random_scripts(seed, 500))


def test_generated_programs_are_answered_as_redis_does(redis: Talk) -> None:
    compare(redis, map(tame_program, range(PROGRAMS)))
