"""The command that carries calls of a replicated object through the log.

A command is a CBOR array of calls, and a call is `[method, [argument, …]]`, with a map of keyword arguments as a third
item if there are any. From cluster version 4 on, a `Header` precedes the calls. The reply is the array of the calls'
outcomes (`outcomes.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import cbor2

from epaxos import cbor

HEADER_SINCE: Final = 4
"""The cluster version from which on commands have a header."""
SEED_BYTES: Final = 16


class Header(NamedTuple):
    """The values that the proposing replica chooses for a command. `decided.py` derives time and chance from them."""

    time_ms: int
    """The cluster time at the proposal, in milliseconds since 1970."""
    seed: bytes
    """Random bytes that no other command has."""
    keys: Sequence[bytes]
    """The keys of all calls. Without any the command conflicts with every other."""


def array_of(items: Sequence[bytes]) -> bytes:
    """Return the CBOR array of encoded items. Its head is the encoding of their number, with another major type."""
    count = cbor.dumps(len(items))
    return b"".join([bytes([0x80 | count[0]]), count[1:], *items])


def command_of(calls: Sequence[bytes], time_ms: int, seed: bytes, keys: Sequence[bytes]) -> bytes:
    """Return the command of encoded calls, with a header of the other arguments."""
    return array_of([cbor.dumps((time_ms, seed, keys)), *calls])


def parse(command: bytes) -> tuple[list[Any] | None, list[list[Any]]]:
    """Return the fields of a command's header, if it has one, and its calls. Other bytes have no calls."""
    try:
        items = cbor2.loads(command)
    except cbor2.CBORDecodeError as error:
        if isinstance(error.__cause__, MemoryError | RecursionError):
            raise
        return None, []
    if type(items) is not list or not items or not all(type(item) is list and len(item) > 1 for item in items):
        return None, []
    first = items[0]
    if len(first) == len(Header._fields) and type(first[0]) is int and type(first[2]) is list:
        return first, items[1:]
    return None, items
