"""Random SQL at machines that get their rows by four routes, and at one whose disk fails. Plain SQLite is the truth.

    python -m tests.search sql SECONDS [FIRST_SEED]

runs seeds for that much CPU time, and prints each that fails.
"""

import itertools
import os
import random
import re
import sqlite3
import sys
import tempfile
import time
import warnings
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import epaxos
from epaxos.command import Batch
from epaxos.errors import ConfigWarning
from epaxos.ids import BatchNumber
from epaxos.machines import spool
from epaxos.machines.opaque import OpaqueMachine, opaque_command, opaque_query
from epaxos.packing import pack_commands
from epaxos.sqlite import snapshots, statements, wal
from epaxos.sqlite.commands import CHECKED_WRITE, DRY_RUN, KEY, QUERY, Rows, call_of
from epaxos.sqlite.file import FOR_A_LOAD
from epaxos.sqlite.rules import DEFINING, with_stable_default
from tests.search import explain_if_asked
from tests.support.sql import command, read, results
from tests.support.sql_grammar import calls, first_statements, grow

CALLS = 70
ROUTES = ("log", "restart", "snapshot", "founding")
STRICTER = re.compile(r"cannot store \w+ value|a rowid of f_rowid is too near|has the word|inner tables|would take")
"""Plain SQLite adds a column that no snapshot could load, gives an R*Tree the largest rowid for 1e308, and lets a
program use the inner tables of FTS."""
WITH_KEYS_ON = re.compile(r"FOREIGN KEY|foreign key mismatch|no such table")
"""A rebuild of plain SQLite has its foreign keys off, and meets none of these."""
PLANS = [f"EXPLAIN QUERY PLAN SELECT 1 FROM {x} x JOIN {y} y ON x.c = y.b" for x, y in ("tu", "uv", "vt")]


@contextmanager
def small_thresholds(rng):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshots, "CHUNK_BYTES", rng.choice([1, 200, 500]))
        patch.setattr(spool, "BLOCK_BYTES", 400)
        patch.setattr(wal, "PAGES", 8)
        patch.setattr(statements, "PREPARED_MAX", rng.choice([2, 48]))
        patch.setattr(statements, "PREPARED_BYTES_MAX", rng.choice([500, 1 << 20]))
        yield


def content(db):
    """Return the schema and all rows as text, which tells 1 from 1.0."""
    inner = ".*_(config|content|data|docsize|idx|seg.*|stat|node|parent|rowid)"
    mine = f"name NOT REGEXP '^(_epaxos|own|g|gone|wide|sqlite_.*|{inner})$'"
    db.create_function("regexp", 2, lambda pattern, name: bool(re.match(pattern, name)))
    found = {"": db.execute(f"SELECT type, name, sql FROM sqlite_master WHERE {mine}").fetchall()}
    for type_, name, sql in found[""]:
        if type_ == "table":
            rowid = "" if "WITHOUT ROWID" in sql else "rowid,"
            found[name] = sorted(map(repr, db.execute(f"SELECT {rowid} * FROM {name}")))
            if f"{name}d" in [each[1] for each in found[""]] and " d " in sql:  # an index may hold another value
                found[name] += db.execute(f"SELECT count(*) FROM {name} WHERE d = 9007199254740993")
    with suppress(sqlite3.OperationalError):
        found[""] += db.execute("SELECT * FROM sqlite_sequence ORDER BY 1")
    return found, [db.execute(f"PRAGMA {name}").fetchone() for name in ("user_version", "application_id")]


def everything(db):
    """Return the schema in its order, and the stored values of all tables, inner ones too."""
    schema = db.execute("SELECT name, type, sql FROM sqlite_master WHERE name != '_epaxos'").fetchall()
    tables = [name for name, type_, sql in schema if type_ == "table" and "VIRTUAL TABLE" not in sql]
    return schema, [sorted(map(repr, db.execute(f"SELECT * FROM {name}"))) for name in tables]


def check_snapshot(machine):
    """Load a snapshot of a machine, and compare it with its source."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as loaded:
        loaded.executescript(FOR_A_LOAD)
        snapshots.fill(loaded, machine.frozen_view())
        assert everything(loaded) == everything(machine._file.db)


def wrong_indexes(db):
    return [each for (each,) in db.execute("PRAGMA integrity_check") if " index " in each and "FTS" not in each]


def saved(path):
    """Return the chunks of a file that no replica has open. Raises ConfigError."""
    with warnings.catch_warnings(action="ignore", category=ConfigWarning):
        return list(epaxos.SqliteMachine(path).save())


def outcome(machine, data):
    """Return the rows of each statement with their count, or the name and the text of a refusal."""
    try:
        return [(repr(rows), list(rows.columns), rows.rowcount) for rows in map(Rows.of, results(machine, data))]
    except epaxos.Refused as error:
        return error.sqlite_errorname, str(error)


class World(ExitStack):
    """Plain SQLite, and machines that are bootstrapped on its file."""

    def __init__(self, seed, folder):
        super().__init__()
        self.rng, self.folder, self.counts = random.Random(seed), folder, Counter()
        self.enter_context(small_thresholds(self.rng))
        self.plain = self.enter_context(closing(sqlite3.connect(folder / "plain", isolation_level=None)))
        self.plain.executescript("PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON; PRAGMA application_id = 9")
        self.first = self._found()
        self.calls = calls(self.rng)

    def _found(self):
        for sql in first_statements(self.rng):
            with suppress(sqlite3.Error):
                self.plain.execute(with_stable_default(sql), {"x": 1})
        if self.rng.random() < 0.6:  # only some builds use the samples, so replicas leave them out
            self.plain.executescript("ANALYZE; DROP TABLE IF EXISTS sqlite_stat4; PRAGMA writable_schema = RESET")
        try:
            return saved(self.folder / "plain")
        except epaxos.ConfigError:
            self.plain.executescript("PRAGMA writable_schema = ON; DELETE FROM sqlite_master; VACUUM")
            self.plain.execute("PRAGMA writable_schema = RESET")
            return self._found()

    def machine(self, name, chunks=None):
        machine = self.enter_context(closing(epaxos.SqliteMachine(self.folder / name)))
        machine.committed()
        machine._file.db.execute("PRAGMA synchronous = OFF")
        if chunks is not None:
            machine.load(chunks)
            machine.commit(b"0")
        return machine

    def command(self, call, kind=CHECKED_WRITE):
        return command(call_of([(sql, {"x": len(sql) % 5}) for sql in call]), kind, seed=self.rng.randbytes(16))

    def plainly(self, call, *, keeps, has_keys=False):
        """Return the `outcome` at plain SQLite. It drops a table by its own recipe: keys off, and then a check."""
        db, found = self.plain, []
        drops = any(sql.startswith("DROP TABLE") for sql in call)
        db.executescript(f"PRAGMA foreign_keys = {int(has_keys or not drops)}; PRAGMA writable_schema = RESET; BEGIN")
        try:
            for sql in call:
                word = sql.split()[0].lower()
                cursor = db.execute(with_stable_default(sql) if word == "alter" else sql, {"x": len(sql) % 5})
                rows, columns = repr(cursor.fetchall()), [each[0] for each in cursor.description or ()]
                count = db.execute("SELECT changes()").fetchone()[0] if word == "with" else cursor.rowcount
                found.append((rows, columns, count))
                if word in DEFINING:
                    db.execute("SAVEPOINT flush")
                    db.execute("PRAGMA writable_schema = RESET")
            if wrong_indexes(db):
                db.rollback()
                return "SQLITE_CORRUPT", "the call damages an index"
            db.execute("COMMIT" if keeps else "ROLLBACK")
            return found
        except sqlite3.Error as error:
            db.rollback()
            name = getattr(error, "sqlite_errorname", "SQLITE_MISUSE")
            return "SQLITE_CONSTRAINT_DATATYPE" if name == "unknown" else name, str(error)

    def judge(self, call, found):
        """Compare the outcome of a write with that of plain SQLite."""
        is_refused, drops = isinstance(found, tuple), any(sql.startswith("DROP TABLE") for sql in call)
        self.counts["refused" if is_refused else "dropped" if drops else "applied"] += 1
        if is_refused and found[0] == "SQLITE_CORRUPT":
            self.counts["malformed"] += 1
            assert self.plainly(call, keeps=False)[0] in ("SQLITE_CORRUPT", "SQLITE_CORRUPT_INDEX"), call
        elif "own" in call[0].split():  # of time, chance and `sqlite_master`, which only replicas have alike
            assert not is_refused or "no such" in found[1], (call, found)
        elif not (is_refused and (STRICTER.search(found[1]) or (drops and self._is_due_to_keys(call, found)))):
            assert found == self.plainly(call, keeps=True), call

    def _is_due_to_keys(self, call, refusal):
        """With keys on, DROP TABLE also compiles the triggers of their actions, and one of those may be invalid."""
        name, why = refusal
        if WITH_KEYS_ON.search(why):
            return True
        return name == "SQLITE_ERROR" and refusal == self.plainly(call, keeps=False, has_keys=True)

    def compare_plans(self, machine, after):
        """A machine plans as SQLite does after a start. Other estimates would show in few results."""
        for sql in PLANS:
            assert outcome(machine, command(call_of([sql]), QUERY)) == self.plainly([sql], keeps=False), (sql, after)

    def compare(self, machine):
        """Compare the file of a machine with plain SQLite."""
        machine.commit(b"1")
        with closing(sqlite3.connect(machine._path)) as db:
            assert content(db) == content(self.plain)


def move(world, at):
    """Take each machine along its route. The one of the log has never committed, so it has a view of another kind."""
    at["restart"].commit(b"1")
    at["restart"].close()
    at["restart"] = world.machine("restart")
    at["snapshot"].load(list(at[world.rng.choice(["log", "restart"])].frozen_view()))
    at["founding"].commit(b"1")
    with suppress(epaxos.ConfigError):  # such as a key to a table that was dropped
        chunks = saved(world.folder / "founding")
        at["founding"].close()
        at["founding"] = world.machine("founding", chunks)
    for name in ROUTES[1:]:
        world.compare(at[name])
    assert len({read(machine.frozen_view())[0] for machine in at.values()}) == 1


def by_four_routes(seed, folder):
    with World(seed, folder) as world:
        rng, at = world.rng, {name: world.machine(name, world.first) for name in ROUTES}
        for call, next_call in itertools.islice(itertools.pairwise(world.calls), CALLS):
            if rng.random() < 0.05:
                move(world, at)
            if rng.random() < 0.3:
                data = world.command(query := [grow(rng, "<READ>")], QUERY)
                at["restart"].commit(b"1")
                slow = SimpleNamespace(apply=partial(at["restart"]._slow_reader.reply, last=(0, 0)))
                assert outcome(at["snapshot"], data) == outcome(slow, data) == world.plainly(query, keeps=False), query
            try:  # the write is applied whatever this finds, as if its dry run had seen other rows
                at[rng.choice(ROUTES)]._apply_dry_run(
                    world.command(rng.choice([call, next_call]), DRY_RUN), lambda: False
                )
            except epaxos.MachineError as error:
                assert error.sqlite_errorname in ("SQLITE_CORRUPT", "SQLITE_CORRUPT_INDEX"), call
            if rng.random() < 0.3:
                at[rng.choice(ROUTES[1:])].commit(b"1")
            data = world.command(call)
            first, *others = [outcome(machine, data) for machine in at.values()]
            assert others == [first] * 3, call
            world.judge(call, first)
            if any(sql.split()[0].lower() in DEFINING for sql in call):
                world.compare_plans(at["snapshot"], call)
                if isinstance(first, list):
                    check_snapshot(at["log"])
        move(world, at)
        world.compare(at["log"])
        return world.counts


@pytest.mark.parametrize(
    "seeds", [range(6), *(pytest.param(range(first, first + 6), marks=pytest.mark.slow) for first in (6, 12))], ids=str
)
def test_every_route_gives_the_replies_and_rows_of_plain_sqlite(seeds, tmp_path_factory):
    counts = sum((by_four_routes(seed, tmp_path_factory.mktemp("routes")) for seed in seeds), Counter())
    assert counts["applied"] > 80 and counts["refused"] > 80 and counts["dropped"] > 10


# -- failures


@contextmanager
def unreadable(machine):
    """Have each read and write of a machine's file and its WAL fail, by giving SQLite other descriptors."""
    machine._redo_if_lost()
    machine._file.db.execute("PRAGMA shrink_memory")
    machine.apply(command(call_of(["SELECT 1"]), DRY_RUN))  # it reads its own pages, so the error meets the program's
    paths = {str(machine._path), f"{machine._path}-wal"}
    with ExitStack() as stack:
        stack.callback(os.close, folder := os.open(machine._path.parent, os.O_RDONLY))
        for fd in [int(each.name) for each in Path("/proc/self/fd").iterdir() if os.path.realpath(each) in paths]:
            stack.callback(os.close, saved := os.dup(fd))
            stack.callback(os.dup2, saved, fd)
            os.dup2(folder, fd)
        yield


def damage(world, machine):
    """Return the machine after a restart, with one page of its tables or indexes overwritten."""
    pages = machine._file.db.execute("SELECT rootpage FROM sqlite_master WHERE rootpage AND name != '_epaxos'")
    (page,) = world.rng.choice(pages.fetchall())
    machine.close()
    world.counts["damaged"] += 1
    with machine._path.open("r+b") as file:
        file.seek(4096 * (page - 1))
        file.write(world.rng.choice([b"\0", b"\xff"]) * 4096)
    return world.machine(machine._path.name)


def with_a_failing_disk(seed, folder):
    """A machine answers a write as its healthy peer does, or stops. Queries and dry runs fail without a trace."""
    with World(seed, folder) as world:
        try:
            return with_a_healthy_peer(world, may_damage=seed % 2)
        except sqlite3.DatabaseError as error:  # the machine's own statements have met the damage, as in a commit
            assert world.counts["damaged"] and error.sqlite_errorname == "SQLITE_CORRUPT"
            return world.counts + Counter(["raised"])


def with_a_healthy_peer(world, may_damage):
    rng, (healthy, failing) = world.rng, [world.machine(name, world.first) for name in ("sound", "failing")]
    for _ in range(CALLS // 3):
        kinds = rng.choices([CHECKED_WRITE, QUERY], k=rng.randrange(1, 5))
        texts = [next(world.calls) if kind == CHECKED_WRITE else [grow(rng, "<READ>")] for kind in kinds]
        commands = list(map(world.command, texts, kinds))
        if (draw := rng.random()) < 0.2:
            failing.commit(b"1")
            failing = damage(world, failing) if draw < 0.1 and may_damage else failing
        elif draw < 0.5:
            with unreadable(failing), suppress(epaxos.EpaxosError, sqlite3.Error):
                failing.apply(world.command(next(world.calls), rng.choice([QUERY, DRY_RUN])))
            world.counts["outlived"] += 1
        expected = replies(healthy, commands, waits=True)
        try:
            with unreadable(failing) if rng.random() < 0.08 else ExitStack():
                found = replies(failing, commands, waits=(waits := rng.random() < 0.7))
            failing._check_whole()
            failing._redo_if_lost()
        except epaxos.MachineError:
            with pytest.raises(epaxos.MachineError, match="cannot go on"):
                failing.commit(b"1")
            return world.counts + Counter(["stopped"])
        for text, kind, right, given in zip(texts, kinds, expected, found, strict=waits):
            assert given == right or (kind == QUERY and not (given and right and given[0] < 0xFF)), text
    with suppress(sqlite3.DatabaseError):  # no write has met the damage, and the snapshot does
        assert read(failing.frozen_view())[0] == read(healthy.frozen_view())[0]
        world.counts["agreed"] += 1
    return world.counts


def replies(machine, commands, *, waits):
    packed = [
        opaque_query(each, reads=[KEY]) if each.startswith(QUERY) else opaque_command(each, writes=[KEY])
        for each in commands
    ]
    return OpaqueMachine(machine).apply_batch(
        Batch.of(BatchNumber(0, 1, 1), pack_commands(bytes(16), packed)), [1] * len(commands) * waits
    )


@pytest.mark.skipif(sys.platform != "linux", reason="it finds SQLite's descriptors in /proc")
def test_a_machine_whose_disk_fails_agrees_with_its_healthy_peer_or_stops(tmp_path_factory):
    counts = sum((with_a_failing_disk(seed, tmp_path_factory.mktemp("disk")) for seed in range(30)), Counter())
    assert min(counts["stopped"], counts["agreed"], counts["outlived"]) > 3


def main(seconds, first=1_000):
    counts, failed = Counter(), []
    for seed in itertools.takewhile(lambda _: time.process_time() < seconds, itertools.count(first)):
        for run in (by_four_routes, with_a_failing_disk):
            with tempfile.TemporaryDirectory() as folder:
                try:
                    counts += run(seed, Path(folder)) + Counter(["runs"])
                except Exception as error:  # noqa: BLE001  # the other seeds still run
                    failed.append(seed)
                    print(f"{run.__name__}({seed}): {error!r:.600}", flush=True)
    print(f"SQLite {sqlite3.sqlite_version}: {dict(counts)}, and {len(failed)} failed")
    return bool(failed)


if __name__ == "__main__":
    explain_if_asked(__doc__)
    sys.exit(main(*map(int, sys.argv[1:])))
