"""A replicated object whose method changes its version: a program written against 0.4.0.

The release runs the first class, deploys the second, and is killed. Do not change the classes or the calls: the stored
data was written with them.
"""

from __future__ import annotations

from pathlib import Path

import epaxos
from tests.compat import objects, program

TOTAL = 100 + (20 - 1) + (3 - 1)
"""The state after one call of the first version, and two of the second."""


class Till(epaxos.Replicated):
    def __init__(self) -> None:
        self.cents = 0

    @epaxos.writes
    def add(self, cents: int) -> None:
        self.cents += cents

    @epaxos.reads
    def total(self) -> int:
        return self.cents


class TillWithFee(Till):
    machine_name = "Till"

    @epaxos.writes(version=2)
    def add(self, cents: int) -> None:
        self.cents += cents - 1


async def write(folder: Path) -> None:
    """Make calls under both versions, take a backup, and kill the process."""
    async with objects.running(Till, folder) as (till, *_):
        await till.add(100)
    async with objects.running(TillWithFee, folder) as (till, *_):
        await till.add(20)
        await epaxos.replica_of(till).backup(folder / program.BACKUP)
        await till.add(3)
        program.die()
