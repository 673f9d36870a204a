"""Commands of all data types, in words and at random."""

from epaxos.command import Command
from epaxos.kv.parse.commands import plan
from tests.e2e.redis_stream import Stream
from tests.support.kv import LIMITS


def command(*words: bytes) -> Command | None:
    planned = plan(words, LIMITS)
    return planned if type(planned) is tuple else None


def random_commands(seed: int, count: int) -> list[Command]:
    stream = Stream(seed)
    return [each for each in (command(*stream.next()) for _ in range(count)) if each]
