"""Batches of the key-value machine with a header that the test chooses."""

from typing import Any

import hiredis

from epaxos.command import Batch
from epaxos.ids import BatchNumber
from epaxos.kv.parse.commands import plan
from epaxos.packing import pack_commands
from tests.search.fuzz.commands import words_of
from tests.support.kv import LIMITS, SECRET


def batch(*lines: str, version: int = 3, time_ms: int = 1) -> Batch:
    run = pack_commands(SECRET, [plan(words_of(line.encode()), LIMITS) for line in lines])
    return Batch.of(BatchNumber(0, 1, 1), run, 0, time_ms, version)


def ask(kv: Any, *lines: str, **header: int) -> list[Any]:
    """Run the lines as one batch, and return the parsed replies."""
    reader = hiredis.Reader()
    reader.feed(kv.apply_batch(batch(*lines, **header), [len(lines)])[0])
    return [reader.gets() for _ in lines]
