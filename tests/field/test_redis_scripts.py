"""Scripts in Lua, against a Redis server that runs the same."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import pytest

from epaxos.config.limits import LimitsConfig
from epaxos.kv.machine import PyKv
from epaxos.kv.parse.items import ParseLimits
from epaxos.kv.server.scripts import Scripts
from tests.field.lua_scripts import random_scripts
from tests.field.redis_pair import Talk, redis_server

pytestmark = pytest.mark.field

CORPUS: Final = Path(__file__).with_name("lua_corpus.lua")
LIMITS: Final = ParseLimits.of(LimitsConfig())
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
"""What Redis itself prints with or without a sign: what is no number, and a zero that its compiler has folded."""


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
    kv.store.now_ms = 1
    known = Scripts(bytes(16), kv.script)
    for script in scripts:
        words = (b"eval", script.encode(), b"0")
        command = known.command(words, LIMITS)
        assert isinstance(command, tuple)
        assert steady(kv.apply(command)) == steady(redis.ask(*words)), script


def test_chosen_scripts_are_answered_as_redis_does(redis: Talk) -> None:
    compare(redis, (*CORPUS.read_text().splitlines(), *OF_SEVERAL_LINES))


@pytest.mark.parametrize("seed", range(4))
def test_random_scripts_are_answered_as_redis_does(redis: Talk, seed: int) -> None:
    compare(redis, random_scripts(seed, 500))
