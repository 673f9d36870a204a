"""The key-value machine, compiled and pure, and commands in words."""

import gc
import importlib
import importlib.util
from collections.abc import Callable
from typing import Any

import pytest

from epaxos.command import Batch, Command
from epaxos.ids import BatchNumber
from epaxos.kv.keyspace.sorted_set import SortedSet
from epaxos.kv.keyspace.store import Hash, List, Set
from epaxos.kv.keyspace.stream import Stream
from epaxos.kv.machine import PyKv
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Local, ParseLimits, Refused
from epaxos.node.config.limits import LimitsConfig
from epaxos.packing import pack_commands

SECRET = bytes(16)
LIMITS = ParseLimits.of(LimitsConfig())
Machine = Callable[[], Any]
VERSIONS = [pytest.param(PyKv, id="pure")]
if importlib.util.find_spec("epaxos._ext.kv"):
    VERSIONS.append(pytest.param(importlib.import_module("epaxos._ext.kv").Kv, id="compiled"))
both = pytest.mark.parametrize("machine", VERSIONS)


def batch(*commands: Command) -> Batch:
    return Batch.of(BatchNumber(0, 1, 1), pack_commands(SECRET, commands))


def command(text: str) -> Command:
    planned = plan([word.encode() for word in text.split(" ")], LIMITS)
    assert not isinstance(planned, Local | Refused)
    return planned


def ask(kv: Any, *texts: str) -> list[bytes]:
    """The reply to each command, applied as one batch."""
    replies: list[bytes] = kv.apply_batch(batch(*map(command, texts)), [1] * len(texts))
    return replies


def alive() -> set[int]:
    """The identities of the hashes, sets, sorted sets, lists and streams in this process."""
    gc.collect()
    return {id(each) for each in gc.get_objects() if type(each) in (Hash, Set, List, SortedSet, Stream)}
