"""A replicated object in three replicas: a program written against 0.2.0.

The release writes the directories and a backup. Every later version must find in them the state that the same calls
give a plain object. Do not change the classes or the calls: the stored data was written with them.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import trio

import epaxos
from tests.compat import program

Call = tuple[str, tuple[Any, ...], dict[str, Any]]
"""The name of a method, and its arguments."""


class Status(enum.Enum):
    OPEN = enum.auto()
    PAID = enum.auto()


class Colour(enum.StrEnum):
    RED = "red"


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: float = 0.0


@dataclass
class Order:
    total: Decimal
    status: Status = Status.OPEN
    notes: list[str] = field(default_factory=list)


class UnknownOrder(Exception):
    """A method raises this after it has changed the state."""


class Shop(epaxos.Replicated):
    def __init__(self) -> None:
        self.orders: dict[str, Order] = {}
        self.values: dict[str, Any] = {}
        self.attempts: Counter[str] = Counter()

    @epaxos.writes("name")
    def order(self, name: str, total: Decimal, *, note: str = "") -> None:
        self.orders[name] = Order(total, notes=[note] if note else [])

    @epaxos.writes("name")
    def pay(self, name: str) -> None:
        self.attempts[name] += 1
        if name not in self.orders:
            raise UnknownOrder(name)
        self.orders[name].status = Status.PAID

    @epaxos.writes
    def keep(self, name: str, value: Any) -> None:
        self.values[name] = value

    @epaxos.writes
    def ignore(self, filler: bytes) -> None:
        """Lengthen the log, so that a checkpoint is due."""

    @epaxos.reads
    def everything(self) -> dict[str, Any]:
        return {"orders": self.orders, "values": self.values, "attempts": self.attempts}


def calls(prefix: str) -> Iterator[Call]:
    """Yield calls with every type of value."""
    values = [
        [None, True, -(1 << 70), 0.1, "é☀", b"\x00\xff", bytearray(b"a"), Decimal("1.50"), Fraction(1, 3), UUID(int=7)],
        (date(2020, 2, 29), time(1, 2, 3), datetime(2020, 1, 1, tzinfo=UTC), timedelta(1, 2, 3)),
        [{1, 2}, frozenset("ab"), deque([1, 2], 5), Counter("aab"), OrderedDict(z=1, a=2), {(1, 2): {"z": 1, "a": 2}}],
        [Status.PAID, Colour.RED, Rights.READ | Rights.WRITE, Point(1), Order(Decimal(2), Status.PAID, ["x"])],
    ]
    yield from (("keep", (f"{prefix}{at}", value), {}) for at, value in enumerate(values))
    yield "order", (f"{prefix}plain", Decimal("9.99")), {}
    yield "order", (f"{prefix}gift",), {"total": Decimal(5), "note": "wrapped"}
    yield "pay", (f"{prefix}gift",), {}
    yield "pay", (f"{prefix}unknown",), {}


def expected() -> dict[str, Any]:
    """Return the state that the calls of `write` give an object that is not replicated."""
    shop = Shop()
    for name, args, options in (*calls("saved:"), *calls("logged:")):
        with suppress(UnknownOrder):
            getattr(shop, name)(*args, **options)
    return shop.everything()


@asynccontextmanager
async def running(cls: type[epaxos.Replicated], folder: Path, **limits: int) -> AsyncIterator[list[Any]]:
    """Run three replicas on the directories of `folder`, and give their handles."""
    config = program.configuration("epaxos", limits)
    with trio.fail_after(program.WITHIN_S):
        async with AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(
                    epaxos.replicate(cls, config, name, data=folder / name, timeout_s=program.WITHIN_S)
                )
                for name in program.NAMES
            ]


async def write(folder: Path) -> None:
    """Make the calls before a snapshot and in the log after it, take a backup, and kill the process."""
    async with running(Shop, folder, **program.COMPACTING) as handles:
        replicas = [epaxos.replica_of(handle) for handle in handles]
        await _make(handles, "saved:")
        await handles[0].ignore(bytes(program.FILLER_BYTES))
        for replica in replicas:
            await program.compacted(replica)
        await _make(handles, "logged:")
        await replicas[0].backup(folder / program.BACKUP)
        program.die()


async def _make(handles: list[Any], prefix: str) -> None:
    for at, (name, args, options) in enumerate(calls(prefix)):
        with suppress(UnknownOrder):
            await getattr(handles[at % len(handles)], name)(*args, **options)
