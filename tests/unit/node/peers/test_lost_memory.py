"""A data directory that lost its memory is refused, and one that an honest crash left is not."""

import errno
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import lmdb
import pytest
import trio

from epaxos import cli
from epaxos.errors import StorageError
from epaxos.storage.crash_recovery import LOG_FILE
from epaxos.storage.datafile import DATA_FILE, check_length
from epaxos.storage.identity import (
    INCARNATIONS_MAX,
    DiskHistory,
    Incarnation,
    Owner,
    PeerRecord,
    records_refusal_reason,
)
from epaxos.storage.interface import Mounted
from epaxos.storage.lmdb import Table
from epaxos.storage.syncs import SyncWatch
from epaxos.storage.volume import DirectoryVolume
from epaxos.storage.wal_store import LOG_BYTES, WalStore
from tests.support.conformance import write_batch

OURS = Owner(cluster="shop", replica="CA", members=("CA", "VA", "IR"), protocol="epaxos", secret="5ec4e7")
MET = {"VA": PeerRecord("0a" * 16, 1)}


@contextmanager
def used(path: Path, owner: Owner = OURS) -> Iterator[Mounted]:
    """The directory in use, as a replica has it; it has met a peer."""
    with DirectoryVolume(path).open(owner, map_bytes=1 << 26) as mounted:
        trio.run(mounted.peer_records.remember, MET)
        yield mounted


def write(mounted: Mounted, *marks: int) -> None:
    """Make a group of each mark durable."""

    async def until_durable() -> None:
        for mark in marks:
            mounted.store.write(write_batch(mark, [(b"v%d" % mark, b"vote" * 1000)]))
            while mounted.store.durable < mark:
                await mounted.store.moved()

    trio.run(until_durable)


def votes(mounted: Mounted) -> int:
    return len(list(mounted.store.scan(b"v", b"w")))


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """A directory with votes, whose replica was stopped."""
    with used(tmp_path / "ca") as mounted:
        write(mounted, 1, 2, 3)
    return tmp_path / "ca"


# --------------------------------------------------------------------------------------------------- the rule itself


PAST = DiskHistory("d", (Incarnation(3, 33, 10), Incarnation(4, 44, 20), Incarnation(6, 66, 30)))


@pytest.mark.parametrize(
    ("seen", "held"),
    [
        (PeerRecord("d", 6, 66, 35), True),
        (PeerRecord("d", 6, 66, 40), True),
        (PeerRecord("d", 6, 66, 41), False),  # an image of this life, put back later
        (PeerRecord("d", 6, 67, 35), False),  # a copy of it was started as often
        (PeerRecord("d", 7, 77, 35), False),
        (PeerRecord("d", 4, 44, 30), True),
        (PeerRecord("d", 4, 44, 31), False),  # the copy was taken in life 4, and has gone further since
        (PeerRecord("d", 4, 45, 25), False),
        (PeerRecord("d", 5, 0, 0), True),  # an earlier release, which writes down no lives
        (PeerRecord("d", 6, 0, 0), True),
        (PeerRecord("d", 1, 11, 10), True),  # older than the list
        (PeerRecord("d", 1, 11, 11), False),
        (PeerRecord("e", 6, 66, 35), False),
    ],
)
def test_what_was_seen_of_a_disk_is_in_its_past(seen: PeerRecord, held: bool) -> None:
    assert PAST.holds(seen, 40) is held


def test_a_past_lists_the_last_lives_and_is_seen_by_the_newest() -> None:
    disk_history = DiskHistory("d", ())
    for number in range(1, 2 * INCARNATIONS_MAX):
        disk_history = disk_history.begin(Incarnation(number, number, number))
    assert (len(disk_history.incarnations), disk_history.incarnation) == (INCARNATIONS_MAX, 2 * INCARNATIONS_MAX - 1)
    assert disk_history.holds(disk_history.seen(500), 500)


def test_records_may_be_ahead_of_the_identity_and_not_behind() -> None:
    assert not records_refusal_reason(PeerRecord("d", 4, 44, 25), PAST, 40)
    assert "an older copy" in records_refusal_reason(PeerRecord("d", 6, 66, 41), PAST, 40)
    assert "another data directory" in records_refusal_reason(PeerRecord("e", 6, 66, 35), PAST, 40)
    assert "recreated" in records_refusal_reason(PeerRecord("d", 6, 66, 35), None, 0)


# ------------------------------------------------------------------------------------------------ lost, older, foreign


def lose(path: Path, image: Path) -> None:
    (path / "records" / DATA_FILE).unlink()


def lose_all(path: Path, image: Path) -> None:
    shutil.rmtree(path / "records")


def empty(path: Path, image: Path) -> None:
    os.truncate(path / "records" / DATA_FILE, 0)


def make_anew(path: Path, image: Path) -> None:
    lose_all(path, image)
    Table.open(path / "records").close()


def age(path: Path, image: Path) -> None:
    lose_all(path, image)
    shutil.copytree(image / "records", path / "records")


def swap(path: Path, image: Path) -> None:
    lose_all(path, image)
    with used(path.parent / "other") as mounted:
        write(mounted, *range(1, 20))
    shutil.copytree(path.parent / "other" / "records", path / "records")


def cut(path: Path, image: Path) -> None:
    file = path / "records" / DATA_FILE
    os.truncate(file, file.stat().st_size // 2)


@pytest.mark.parametrize(
    ("harm", "complaint"),
    [
        (lose, "are missing"),
        (lose_all, "are missing"),
        (empty, "are empty"),
        (make_anew, "were recreated"),
        (age, "are an older copy"),
        (swap, "belong to another data directory"),
        (cut, "was cut short"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_records_that_lost_their_memory_are_refused_and_the_right_ones_start(
    stopped: Path, harm: Callable[[Path, Path], None], complaint: str
) -> None:
    image = stopped.parent / "image"
    shutil.copytree(stopped, image)
    with used(stopped) as mounted:
        write(mounted, 4)
    intact = stopped.parent / "sound"
    shutil.copytree(stopped, intact)
    harm(stopped, image)
    for _ in range(2):
        with (
            pytest.raises(StorageError, match=rf"{complaint}.*Restore.*move the directory aside"),
            used(stopped),
        ):
            raise AssertionError("started")
    assert cli.run(["inspect", str(stopped), "--verify"]) == 1
    shutil.rmtree(stopped)
    shutil.copytree(intact, stopped)
    with used(stopped) as mounted:
        assert votes(mounted) == 4


def test_a_file_that_was_cut_short_is_told_of_by_inspect(stopped: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cut(stopped, stopped)
    done = subprocess.run(
        [sys.executable, "-m", "epaxos", "inspect", str(stopped), "--verify"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "data.mdb was cut short: it has" in done.stderr


@pytest.mark.parametrize("lib_version", [0, 1])
def test_an_intact_file_may_be_shorter_than_its_pages_and_a_cut_file_never_kills(
    tmp_path: Path, lib_version: int
) -> None:
    short = refused = 0
    for number in range(60):
        path = tmp_path / str(number)
        with lmdb.open(str(path), map_size=1 << 24, lib_version=lib_version) as env:
            for mark in range(8):
                with env.begin(write=True) as transaction:
                    for key in range(number % 7 + 1):
                        transaction.put(b"%d" % key, bytes((mark * 3001 + number * 700) % 9000))
                    for key in range(mark % 5):
                        transaction.delete(b"%d" % key)
                pages_bytes = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
                short += (path / DATA_FILE).stat().st_size < pages_bytes
                check_length(path)
        os.truncate(path / DATA_FILE, (path / DATA_FILE).stat().st_size * (number + 1) // 62)
        try:
            check_length(path)
        except StorageError:
            refused += 1
        else:  # only free pages went
            with lmdb.open(str(path), map_size=1 << 24) as env, env.begin() as transaction:
                assert all(value.count(0) == len(value) for _, value in transaction.cursor())
    assert short > 0
    assert refused > 40


def killed(path: Path, image: Path, *marks: int) -> Path:
    """What a kill would leave of the directory, now that these groups are durable and the peers are known."""
    with used(path) as mounted:
        write(mounted, *marks)
        trio.run(mounted.peer_records.remember, MET)
        shutil.copytree(path, image)
    return image


def lose_log(path: Path, earlier: Path) -> None:
    (path / "records" / LOG_FILE).unlink()


def empty_log(path: Path, earlier: Path) -> None:
    os.truncate(path / "records" / LOG_FILE, 0)


def tear_log(path: Path, earlier: Path) -> None:
    """Take the newest group away, of which the log itself has no trace."""
    log = path / "records" / LOG_FILE
    data = log.read_bytes()
    log.write_bytes(data[: data.index(b"vote" * 1000, data.index(b"v5vote"))].ljust(len(data), b"\0"))


def age_log(path: Path, earlier: Path) -> None:
    shutil.copy(earlier / "records" / LOG_FILE, path / "records" / LOG_FILE)


@pytest.mark.parametrize(
    ("harm", "complaint"),
    [
        (lose_log, "not the write-ahead log"),
        (empty_log, "not the write-ahead log"),
        (age_log, "not the write-ahead log"),
        (tear_log, "are an older copy"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_log_that_lost_its_memory_is_refused_and_the_right_one_starts(
    stopped: Path, harm: Callable[[Path, Path], None], complaint: str
) -> None:
    earlier = killed(stopped, stopped.parent / "earlier", 4)
    path = killed(stopped, stopped.parent / "killed", 4, 5)
    intact = shutil.copytree(path, stopped.parent / "sound")
    harm(path, earlier)
    for _ in range(2):
        with pytest.raises(StorageError, match=rf"{complaint}.*Restore.*move the directory aside"), used(path):
            raise AssertionError("started")
    with used(intact) as mounted:
        assert votes(mounted) == 5


def schema(path: Path) -> int:
    """0.1.0 refuses one above 1."""
    return int(json.loads((path / "identity").read_text())["schema"])


# ---------------------------------------------------------------------------------------------------- honest crashes


class Crash(BaseException):
    """The process ends here."""


def crash_at(step: int, monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """End the process before its `step`-th sync, rename or opening of LMDB. Returns how many steps were made."""
    steps = 0

    def before(call: Callable[..., Any]) -> Callable[..., Any]:
        def stepping(*args: Any, **options: Any) -> Any:
            nonlocal steps
            steps += 1
            if steps == step:
                raise Crash
            return call(*args, **options)

        return stepping

    for owner, name in ((os, "fsync"), (Path, "replace"), (lmdb, "open")):
        monkeypatch.setattr(owner, name, before(getattr(owner, name)))
    return lambda: steps


@pytest.mark.parametrize("earlier_lives", [0, 1])
def test_no_crash_at_any_step_of_a_start_is_refused_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, earlier_lives: int
) -> None:
    step, died = 0, True
    while died:
        step += 1
        path = tmp_path / str(step)
        if earlier_lives:
            with used(path) as mounted:
                write(mounted, 1)
        with monkeypatch.context() as patch:
            crash_at(step, patch)
            try:
                with DirectoryVolume(path).open(OURS, map_bytes=1 << 24):
                    died = False
            except Crash:
                died = True
        with used(path) as mounted:
            assert votes(mounted) == earlier_lives
            assert mounted.disk_history.incarnation > earlier_lives
    assert step > 8


def test_a_first_start_that_a_power_cut_tore_begins_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for number, torn in enumerate((b"", bytes(8192), bytes(100), b"\0" * 4096 + b"x" * 5000)):
        path = tmp_path / str(number)
        with monkeypatch.context() as patch, pytest.raises(Crash):
            patch.setattr(lmdb, "open", lambda *args, **options: (_ for _ in ()).throw(Crash))
            with used(path):
                raise AssertionError("started")
        assert json.loads((path / "identity").read_text())["incarnation"] == 0
        (path / "records").mkdir(exist_ok=True)
        (path / "records" / DATA_FILE).write_bytes(torn)
        with used(path) as mounted:
            assert mounted.disk_history.incarnation == 1


def as_written_by_0_1_0(path: Path, **changes: Any) -> None:
    """Take from a directory what release 0.1.0 does not write."""
    said = json.loads((path / "identity").read_text())
    for name in ("life", "reached", "machine", "agreed", "checksum"):
        del said[name]
    said["peers"] = {peer: {"disk": met["disk"], "incarnation": 1} for peer, met in said["peers"].items()}
    (path / "identity").write_text(json.dumps(said | changes))
    with lmdb.open(str(path / "records"), map_size=1 << 24) as env, env.begin(write=True) as transaction:
        transaction.delete(b"disk")


def test_a_directory_of_0_1_0_opens_and_is_watched_from_then_on(stopped: Path) -> None:
    as_written_by_0_1_0(stopped)
    with used(stopped) as mounted:
        assert (votes(mounted), mounted.disk_history.incarnation) == (3, 2)
    lose(stopped, stopped)
    with pytest.raises(StorageError, match="are missing"), used(stopped):
        raise AssertionError("started")


def test_a_directory_that_0_1_0_used_in_between_opens(stopped: Path) -> None:
    said = json.loads((stopped / "identity").read_text())
    for name in ("life", "reached", "machine", "agreed", "checksum"):
        del said[name]
    (stopped / "identity").write_text(json.dumps(said | {"incarnation": 9}))
    with used(stopped) as mounted:
        assert (votes(mounted), mounted.disk_history.incarnation) == (3, 10)


def test_a_directory_that_0_1_0_left_before_its_first_records_opens_unless_it_met_a_peer(stopped: Path) -> None:
    as_written_by_0_1_0(stopped, peers={}, incarnation=7)
    lose_all(stopped, stopped)
    with DirectoryVolume(stopped).open(OURS, map_bytes=1 << 24) as mounted:
        assert mounted.disk_history.incarnation == 8
    as_written_by_0_1_0(stopped, peers={"VA": {"disk": "0a" * 16, "incarnation": 1}})
    lose_all(stopped, stopped)
    with pytest.raises(StorageError, match="are missing"), used(stopped):
        raise AssertionError("started")


# ---------------------------------------------------------------------------------------------------------- lost writes


class BrokenDisk:
    """Commits of the table, or writes of the log, fail, and so does a sync with this error."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, sync_error: int | None, log_of: Mounted | None = None) -> None:
        if log_of is not None:
            assert isinstance(log_of.store, WalStore)
            unwritable = os.open(os.devnull, os.O_RDONLY)
            os.dup2(unwritable, log_of.store._wal._fd)
            os.close(unwritable)
        error = lmdb.DiskError("mdb_txn_commit: Input/output error")
        error.code = errno.EIO

        def transact(*args: object) -> bool:
            raise error

        if log_of is None:
            monkeypatch.setattr(Table, "_transact", transact)
        fsync = os.fsync

        def failing(fd: int) -> None:
            if os.readlink(f"/proc/self/fd/{fd}").endswith((DATA_FILE, LOG_FILE)) and sync_error is not None:
                raise OSError(sync_error, os.strerror(sync_error))
            fsync(fd)

        monkeypatch.setattr(os, "fsync", failing)


def failure(mounted: Mounted) -> str:
    """Write until the store fails; the table gets no record before the log is half full."""

    async def until_failed() -> None:
        for mark in range(100, 200):
            mounted.store.write(write_batch(mark, [(b"w", bytes(LOG_BYTES // 8))]))
            while mounted.store.failure is None and mounted.store.durable < mark:
                await mounted.store.moved()
            if mounted.store.failure is not None:
                return

    trio.run(until_failed)
    return str(mounted.store.failure)


@pytest.mark.parametrize("stage", ["log", "table"])
def test_a_disk_that_lost_writes_is_not_trusted_by_any_later_start(
    stopped: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], stage: str
) -> None:
    with monkeypatch.context() as patch, used(stopped) as mounted:
        BrokenDisk(patch, errno.EIO, mounted if stage == "log" else None)
        assert "the kernel lost writes to this disk" in failure(mounted)
    for _ in range(2):
        with pytest.raises(StorageError, match=r"no replica may start here.*lost writes.*restart the"), used(stopped):
            raise AssertionError("started")
    assert cli.run(["inspect", str(stopped), "--verify"]) == 1
    assert "the kernel lost writes" in capsys.readouterr().err
    (stopped / "unusable").unlink()
    assert cli.run(["inspect", str(stopped), "--verify"]) == 0
    with used(stopped) as mounted:
        assert votes(mounted) == 3


@pytest.mark.parametrize("sync_error", [None, errno.ENOSPC, errno.EDQUOT])
def test_a_write_that_was_cut_short_by_a_full_disk_is_over_once_there_is_room(
    stopped: Path, monkeypatch: pytest.MonkeyPatch, sync_error: int | None
) -> None:
    with monkeypatch.context() as patch, used(stopped) as mounted:
        BrokenDisk(patch, sync_error)
        assert "free some space, then restart" in failure(mounted)
    with used(stopped) as mounted:
        assert votes(mounted) == 3


def test_writes_that_were_lost_after_a_kill_are_found_by_the_next_start(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        error = lmdb.DiskError("mdb_env_sync: Input/output error")

        def lost(*args: object) -> None:
            raise error

        patch.setattr("epaxos.storage.incarnations._begin", lost)
        patch.setattr(SyncWatch, "has_lost", lambda self: True)
        with pytest.raises(StorageError, match="the kernel lost writes"), used(stopped):
            raise AssertionError("started")
    with pytest.raises(StorageError, match="no replica may start here"), used(stopped):
        raise AssertionError("started")


# -------------------------------------------------------------------------------------------------- the state machine


def test_a_log_is_for_one_kind_of_machine(stopped: Path) -> None:
    as_written_by_0_1_0(stopped)
    for machine in ("opaque", "log", "ledger"):  # opening alone changes no stored name
        with used(stopped, replace(OURS, machine=machine)) as mounted:
            assert json.loads((stopped / "identity").read_text())["machine"] == "opaque"
            if machine == "ledger":
                trio.run(mounted.peer_records.rename_machine, machine)
    for machine in ("key-value", "opaque", "till"):
        with (
            pytest.raises(
                StorageError, match=f"for the state machine 'ledger', and the replica runs '{machine}'. Start"
            ),
            used(stopped, replace(OURS, machine=machine)),
        ):
            raise AssertionError("started")
