"""A replicated object with all that schema 4 stores of one: a program written against 0.3.0.

The release writes the directories and a backup, and notes what it saw. Every later version must see the same. Do not
change the class or the calls: the stored data was written with them.
"""

from __future__ import annotations

import json
from pathlib import Path, PurePosixPath
from typing import Any

import epaxos
from tests.compat import objects, program

NOTE = "seen.json"
"""The name of the note beside the directories."""
CALLS = 7
"""The number of calls that `_make` makes."""


class Mall(
    epaxos.Replicated,
    stored_as={"draws": "lots"},
    migrations=[lambda state: state["lots"].clear()],  # every snapshot has had it, so it must never run
    converters={PurePosixPath: (str, PurePosixPath)},
):
    def __init__(self) -> None:
        self.draws: dict[str, list[Any]] = {}
        self.last: list[Any] = []
        self.settings = epaxos.ReplicatedDict()
        self.visits = epaxos.ReplicatedCounter()
        self.mails = epaxos.ReplicatedQueue()
        self.locks = epaxos.ReplicatedLock()

    @epaxos.writes("name")
    def draw(self, name: str) -> list[Any]:
        self.draws[name] = [epaxos.now(), epaxos.random(), epaxos.uuid()]
        return self.draws[name]

    @epaxos.writes
    def share(self, name: str, filler: bytes = b"") -> None:
        """Put one list in two places. The filler lengthens the log, so that a checkpoint is due."""
        self.last = self.draws[f"also {name}"] = self.draws[name]

    @epaxos.reads
    def everything(self) -> str:
        parts = [self.settings.copy(), self.visits.get(), self.mails.size()]
        return repr([self.draws, self.draws["saved"] is self.draws["also saved"], self.last, parts])


async def write(folder: Path) -> None:
    """Make the calls before a snapshot and in the log after it, take a backup, and kill the process.

    The leaseholder shuts down once in between, so that the log has its revocation.
    """
    async with objects.running(Mall, folder, **program.COMPACTING) as handles:
        await epaxos.replica_of(handles[0]).local_reads("", at=program.NAMES[-1])
        await _make(handles[0], "saved")
        await handles[0].share("saved", bytes(program.FILLER_BYTES))
        for handle in handles:
            await program.compacted(epaxos.replica_of(handle))
    async with objects.running(Mall, folder) as (mall, *_):
        calls = epaxos.follow(mall)
        await mall.visits.add()
        await _make(mall, "logged")
        cursor = (await anext(calls)).position
        note = {"state": await mall.everything(), "cursor": cursor, "outcomes": await outcomes(mall, cursor)}
        (folder / NOTE).write_text(json.dumps(note), encoding="utf-8")
        await epaxos.replica_of(mall).backup(folder / program.BACKUP)
        program.die()


async def _make(mall: Any, name: str) -> None:
    await mall.draw(name)
    await mall.share(name)
    await mall.settings.set(name, {"z": PurePosixPath("/a"), "a": 1})
    await mall.visits.add(2)
    await mall.mails.put(name)
    await mall.locks.acquire(name, "ann", 10**10)
    await mall.locks.release("saved", "bob")


async def outcomes(mall: Any, cursor: str) -> list[str]:
    """Return the calls after a position or an older cursor, with their logged outcomes."""
    calls = epaxos.follow(mall, after=cursor)
    return [repr((*call, call.result, call.error)) for call in [await anext(calls) for _ in range(CALLS)]]
