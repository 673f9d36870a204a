"""A state machine with a database of its own, in whole replicas: what a start applies, and what it refuses."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos import cbor
from epaxos.bench.harness.ports import free_ports
from epaxos.config import Config
from epaxos.replica import Replica
from tests.conftest import ClusterText

pytestmark = pytest.mark.trio


class Till(epaxos.DurableStateMachine):
    """Adds numbers up. `ran` has what was applied in this life."""

    def __init__(self, path: Path) -> None:
        self.db = sqlite3.connect(path)
        self.db.execute("CREATE TABLE IF NOT EXISTS till (id PRIMARY KEY, total, position)")
        self.db.execute("INSERT OR IGNORE INTO till VALUES (1, 0, x'')")
        self.db.commit()
        self.ran: list[bytes] = []
        self._committed = trio.Event()

    def apply(self, command: bytes) -> bytes:
        self.ran.append(command)
        self.db.execute("UPDATE till SET total = total + ?", (int(command),))
        return b"%d" % self.total

    @property
    def total(self) -> int:
        return int(self.db.execute("SELECT total FROM till").fetchone()[0])

    def committed(self) -> bytes:
        self.db.rollback()
        return bytes(self.db.execute("SELECT position FROM till").fetchone()[0])

    def commit(self, position: bytes) -> None:
        self.db.execute("UPDATE till SET position = ?", (position,))
        self.db.commit()
        self._committed.set()

    async def settled(self) -> None:
        """Return when everything applied is committed."""
        while self.db.in_transaction:
            self._committed = trio.Event()
            await self._committed.wait()

    def close(self) -> None:
        self.db.close()

    def save(self) -> Iterable[bytes]:
        return [b"%d" % self.total]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.db.execute("UPDATE till SET total = ?", (int(b"".join(chunks)),))


@pytest.fixture
def alone(cluster_text: ClusterText) -> Config:
    return Config.parse(cluster_text(1, ports=free_ports(2)), source="test")


@asynccontextmanager
async def started(config: Config, folder: Path, database: str = "till.db") -> AsyncIterator[tuple[Replica, Till]]:
    """A replica with its directory and its database in `folder`."""
    machine = Till(folder / database)
    async with epaxos.open_replica(config, "CA", machine, data=folder / "CA") as replica:
        yield replica, machine


async def test_a_start_applies_what_the_database_lacks_and_nothing_else(alone: Config, tmp_path: Path) -> None:
    async with started(alone, tmp_path) as (replica, machine):
        assert machine.committed() == b"" and machine.ran == []
        for _ in range(3):
            await replica.propose(b"5")
        await machine.settled()
        shutil.copy(tmp_path / "till.db", tmp_path / "older.db")
        await replica.propose(b"6")
        await machine.settled()
    async with started(alone, tmp_path) as (replica, machine):
        assert machine.ran == [] and await replica.propose(b"1") == b"22"
    for database, ran in (("older.db", [b"6", b"1"]), ("empty.db", [b"5", b"5", b"5", b"6", b"1"])):
        async with started(alone, tmp_path, database) as (replica, machine):
            await machine.settled()
            assert machine.ran == ran and machine.total == 22
            entries = replica.log()
            assert [(await anext(entries)).payload for _ in range(5)] == [b"5", b"5", b"5", b"6", b"1"]


async def test_a_session_gets_the_results_of_earlier_incarnations(alone: Config, tmp_path: Path) -> None:
    async with started(alone, tmp_path) as (replica, machine), replica.session(close=False) as session:
        assert [await session.propose(b"5", number=number) for number in (1, 2)] == [b"5", b"10"]
        await machine.settled()
    for _ in range(2):
        async with (
            started(alone, tmp_path) as (replica, machine),
            replica.session(resume=(session.id, 1), close=False) as again,
        ):
            assert machine.ran == [] and await again.propose(b"5", number=2) == b"10"
            assert machine.total == 10


async def test_what_was_not_committed_is_applied_again(alone: Config, tmp_path: Path) -> None:
    for total in range(1, 6):
        async with started(alone, tmp_path) as (replica, _):
            assert await replica.propose(b"1") == b"%d" % total, "and the replica ends before the database commits"


async def test_a_database_is_closed_also_when_its_replica_cannot_start(alone: Config, tmp_path: Path) -> None:
    machine = Till(tmp_path / "till.db")
    with pytest.raises(epaxos.ConfigError):
        async with epaxos.open_replica(alone, "VA", machine, data=tmp_path / "VA"):
            pass
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        machine.committed()


async def test_the_database_of_another_directory_is_refused(alone: Config, tmp_path: Path) -> None:
    async with started(alone, tmp_path) as (replica, machine):
        await replica.propose(b"5")
        await machine.settled()
    shutil.copytree(tmp_path / "CA", tmp_path / "copy")
    async with started(alone, tmp_path) as (replica, machine):
        await replica.propose(b"6")
        await machine.settled()
    for directory in (None, "copy"):
        shutil.rmtree(tmp_path / "CA")
        if directory:
            shutil.copytree(tmp_path / directory, tmp_path / "CA")
        with pytest.raises(epaxos.StorageError, match="used with another data directory, or with a newer state"):
            async with started(alone, tmp_path):
                pass
    async with started(alone, tmp_path, "empty.db") as (_, machine):
        assert machine.ran == [b"5"]


class Full(Till):
    """Has no room for a commit."""

    def commit(self, position: bytes) -> None:
        raise sqlite3.OperationalError("database or disk is full")


async def test_a_commit_that_fails_stops_the_replica_and_loses_nothing(alone: Config, tmp_path: Path) -> None:
    machine = Full(tmp_path / "till.db")
    with pytest.raises(epaxos.MachineError, match=r"Full\.commit raised OperationalError: database or disk is full"):
        async with epaxos.open_replica(alone, "CA", machine, data=tmp_path / "CA") as replica:
            assert await replica.propose(b"5") == b"5"
            await trio.sleep_forever()
    async with started(alone, tmp_path) as (_, sound):
        assert sound.ran == [b"5"] and sound.total == 5


@pytest.mark.parametrize(
    ("position", "error", "says"),
    [
        (None, epaxos.MachineError, "returned None, not the position"),
        ("text", epaxos.MachineError, "returned 'text', not the position"),
        (b"\xff", epaxos.MachineError, r"returned b'\\xff', not the position"),
        (cbor.dumps([2, "what a later release needs"]), epaxos.StorageError, "position .* has version 2"),
    ],
)
async def test_a_position_that_is_none_is_refused(
    alone: Config, tmp_path: Path, position: object, error: type[Exception], says: str
) -> None:
    machine = Full(tmp_path / "till.db")
    machine.committed = lambda: position  # type: ignore[assignment, method-assign, return-value]
    with pytest.raises(error, match=says):
        async with epaxos.open_replica(alone, "CA", machine, data=tmp_path / "CA"):
            pass
