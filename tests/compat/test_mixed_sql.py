"""Replicas of SQLite go from a release to this one in turn, while workers of both insert and migrate."""

from ast import literal_eval
from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from epaxos.storage.identity import NEWEST_VERSION
from tests.compat.evaluating import Replica
from tests.compat.releases import ROOT, release
from tests.support.sql import STALE_WORDS

pytestmark = pytest.mark.e2e

NAMES = ("CA", "VA", "IR")
CHECKPOINTS = "replica.status()['checkpoints']"
SCHEMA = (
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, name UNIQUE)",
    "CREATE TABLE line (sale REFERENCES sale ON DELETE CASCADE)",
    "CREATE VIRTUAL TABLE place USING rtree (id, low, high)",
    "INSERT INTO place VALUES (1, 1, 2), (2, 2, 3)",
    "CREATE TABLE taxi AS SELECT id, high FROM place",
    "CREATE TRIGGER moved AFTER UPDATE ON taxi BEGIN UPDATE place SET high = new.high WHERE id = new.id; END",
)
REBUILD = (
    *("CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT UNIQUE)", "PRAGMA user_version = 1"),
    *("INSERT INTO new SELECT id, name FROM sale", "DROP TABLE sale", "ALTER TABLE new RENAME TO sale"),
)
STOPS_0_6_0 = "UPDATE taxi SET high = 5 WHERE id = (SELECT id FROM place WHERE low < 4 LIMIT 1)"
MISJUDGED = (
    *("CREATE VIRTUAL TABLE memo USING fts5 (a /* content=sale */)", "INSERT INTO memo VALUES ('ant')"),
    *("CREATE TABLE mail_content AS SELECT 1 a", "CREATE VIRTUAL TABLE mail USING fts5 (a, content='')"),
)
"""0.7.0 is wrong about the inner tables of both, which shows in the hash of its snapshots."""


def attempt(process, *statements):
    return literal_eval(process(f"attempt(*{statements})"))


class Upgrade(ExitStack):
    """Three replicas of a release, and a worker of that release and of this one, which insert all the time."""

    def begin(self, version, folder, cluster_text):
        if not (old := release(version)).in_history:
            pytest.skip(f"the history here does not reach back to {version}: `git fetch --unshallow` gets it")
        self.folder, released = folder, old.source
        text = cluster_text(3, ports=free_ports(6)) + "[limits]\ncheckpoint_bytes = 65536"
        (folder / "cluster.toml").write_text(text)
        self.replicas = {name: Replica(self, folder, name, released, "sql_process") for name in NAMES}
        self.workers = [Replica(self, folder, "W", source, "sql_process", "CA") for source in (released, ROOT)]
        assert attempt(self.workers[1], *SCHEMA) == []
        for worker in self.workers:
            worker("load.start()")

    def each_replica(self):
        """Yield each replica once it runs this release."""
        for name in NAMES:
            self.replicas[name].stop()
            self.replicas[name] = Replica(self, self.folder, name, ROOT, "sql_process")
            yield name, self.replicas[name]
            self.serve_and_compare()

    def serve_and_compare(self):
        before = max(int(replica(f"{CHECKPOINTS}['executed']")) for replica in self.replicas.values())
        for worker in self.workers:
            worker.until(f"len(answers) > {worker('len(answers)')} + 5")
        for replica in self.replicas.values():
            replica.until(f"{CHECKPOINTS}['kept_everywhere'] > {before}")
            assert replica(f"{CHECKPOINTS}['differs_from']") == "[]"

    def finish(self):
        self.replicas["CA"].until("replica.finish_upgrade() == ''")
        for replica in self.replicas.values():
            replica.until(f"replica.cluster_version == {NEWEST_VERSION}")

    def check_answers(self):
        self.serve_and_compare()
        answers = {}
        for worker in self.workers:
            assert worker("load.is_alive()") == "True"
            answers |= literal_eval(worker("has_ended.set() or load.join() or answers"))
        for replica in self.replicas.values():
            rows = literal_eval(replica("db.query('SELECT name, id FROM sale JOIN line ON sale = id')"))
            assert sorted(rows) == sorted(answers.items())
        assert not any("states_differ" in (self.folder / f"{name}.log").read_text() for name in NAMES)


def test_rolling_upgrade_from_0_6_0_runs_migrations_and_loses_no_write(tmp_path, cluster_text):
    with Upgrade() as upgrade:
        upgrade.begin("0.6.0", tmp_path, cluster_text)
        workers = old, _ = upgrade.workers
        for name, replica in upgrade.each_replica():
            assert "locked" in attempt(replica, STOPS_0_6_0)[0]
            for number, worker in enumerate(workers):
                add = f"ALTER TABLE sale ADD {name}{number} TEXT DEFAULT 'x'"
                assert attempt(worker, add, "CREATE TABLE gone (a)", "DROP TABLE gone") == []
                text, error_name = attempt(worker, *REBUILD)
                assert text.startswith("PRAGMA is refused") and error_name is None
        upgrade.finish()
        assert attempt(old, *REBUILD) == []
        assert [attempt(worker, "DELETE FROM sales") for worker in workers] == [
            ("no such table: sales", name) for name in (None, "SQLITE_ERROR")
        ]
        upgrade.check_answers()


def test_rolling_upgrade_from_0_7_0_keeps_hashes_and_outcomes_until_it_is_finished(tmp_path, cluster_text):
    def last_rowids():
        """Return what each worker stores for the rowid of its call before."""
        other = "other.execute('INSERT INTO pin VALUES (last_insert_rowid()) RETURNING a')[0][0]"
        calls = (f"other.execute('REPLACE INTO note VALUES (?, 1)', [{id_}]) or {other}" for id_ in (9, 0))
        return [int(worker(call)) for call in calls for worker in workers]

    with Upgrade() as upgrade:
        upgrade.begin("0.7.0", tmp_path, cluster_text)
        workers = _, new = upgrade.workers
        assert attempt(new, *MISJUDGED, *STALE_WORDS, "CREATE TABLE pin (a)") == []
        search = "DELETE FROM note WHERE id = 1", "SELECT rowid FROM search('milk') ORDER BY rank"
        for _, replica in upgrade.each_replica():
            assert attempt(replica, *search)[1] == "SQLITE_CORRUPT"
            assert "times NOT" in attempt(replica, f"SELECT * FROM memo('a{' NOT b' * 2_001}')")[0]
            for worker in workers:
                assert "inner tables" in attempt(worker, "DELETE FROM mail_content")[0]
            assert last_rowids() == [9, 9, 0, 0]
        upgrade.finish()
        for worker in workers:
            assert attempt(worker, "DELETE FROM mail_content") == []
            assert "its file is intact" in attempt(worker, *search)[0]
        assert last_rowids() == [9, 9, 0, 0]
        upgrade.check_answers()
