"""Random histories on plain SQLite, and on two machines that commit, restart and load at different times.

All begin with a file that Django has migrated. The plain side runs each command as a transaction of its own.
"""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing

import pytest

import epaxos
from epaxos.sqlite.commands import CHECKED_WRITE, DRY_RUN, QUERY, call_of
from tests.support.cases import slow_except
from tests.support.sql import TIME_MS, command, outcome, read

pytestmark = pytest.mark.thorough

SEEDS = range(1, 1 + int(os.environ.get("EPAXOS_SQL_SEEDS", "8")))
MIGRATE = """
import sys, django, django.conf, django.core.management
django.conf.settings.configure(
    INSTALLED_APPS=[f"django.contrib.{app}" for app in ("contenttypes", "auth", "sessions", "sites", "flatpages")],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}},
    SITE_ID=1,
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
"""
SCHEMA = """
CREATE TABLE user (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE COLLATE NOCASE,
    credit REAL CHECK (credit >= 0), joined TEXT);;
CREATE INDEX z_joined ON user (date(joined));;
CREATE TABLE post (id INTEGER PRIMARY KEY, user REFERENCES user ON DELETE CASCADE, body, size AS (length(body)),
    big AS (length(body) > 9) STORED);;
CREATE INDEX z_post ON post (user, body);;
CREATE INDEX a_post ON post (user, id DESC);;
CREATE TABLE tag (post REFERENCES post DEFERRABLE INITIALLY DEFERRED, name COLLATE NOCASE,
    PRIMARY KEY (name DESC, post)) WITHOUT ROWID;;
CREATE TABLE "odd "" name" (rowid, value);;
CREATE TABLE once (token UNIQUE ON CONFLICT ROLLBACK);;
CREATE TABLE stamped (at DEFAULT CURRENT_TIMESTAMP, day DEFAULT (julianday('now')), dice DEFAULT (hex(randomblob(4))));;
CREATE VIRTUAL TABLE words USING fts5 (body, content = post, content_rowid = id);;
CREATE VIRTUAL TABLE notes USING fts5 (body);;
CREATE VIRTUAL TABLE memos USING fts4 (body);;
CREATE VIRTUAL TABLE places USING rtree (id, low, high);;
CREATE TRIGGER z_added AFTER INSERT ON post BEGIN
    INSERT INTO words (rowid, body) VALUES (new.id, new.body); INSERT INTO "odd "" name" VALUES ('z', new.id); END;;
CREATE TRIGGER a_added AFTER INSERT ON post BEGIN INSERT INTO "odd "" name" VALUES ('a', new.id); END;;
CREATE TRIGGER removed AFTER DELETE ON post BEGIN
    INSERT INTO words (words, rowid, body) VALUES ('delete', old.id, old.body); END;;
CREATE TRIGGER rich BEFORE UPDATE ON user WHEN new.credit > 90 BEGIN SELECT RAISE(ROLLBACK, 'too rich'); END;;
CREATE VIEW totals AS SELECT user, count(*) FROM post GROUP BY user
"""
WORDS = ["ant", "bee", "cat", "dog", "eel", "fox", "Ant", "BEE"]
VALUES = [None, 1.0, 1, -0.0, 1e308, float("inf"), b"\0\xff", "a\0b", "é", -(2**63)]
CHANCE = [
    "INSERT INTO stamped DEFAULT VALUES RETURNING *",
    "SELECT last_insert_rowid(), changes(), random(), time()",
    "UPDATE stamped SET dice = random() WHERE at <= strftime('%Y-%m-%d %H:%M:%f', 'now') AND random() > 0 RETURNING *",
]
"""Plain SQLite has other results for these."""
NO_SAMPLES = "DROP TABLE IF EXISTS sqlite_stat4"
"""Only some builds use that table, so replicas leave it out."""
NEW_USER = """
INSERT INTO auth_user (password, is_superuser, username, first_name, last_name, email, is_staff, is_active, date_joined)
VALUES ('', 0, ?, '', '', '', 0, 1, '2024') RETURNING id
"""


def statement(rng):
    n, word, text = rng.randrange(1, 14), rng.choice(WORDS), " ".join(rng.choices(WORDS, k=rng.randrange(1, 5)))
    conflict, table = rng.choice(["", "OR IGNORE", "OR FAIL", "OR ROLLBACK"]), f"t{n % 3}"
    definitions = [
        f"CREATE TABLE {table} (id INTEGER PRIMARY KEY AUTOINCREMENT, a)",
        f"CREATE VIRTUAL TABLE {table} USING fts5 (a)",
        f"DROP TABLE {table}",
        f"ALTER TABLE {table} ADD c{n} DEFAULT {n}.5",
        f"ALTER TABLE {table} ADD c{n} CHECK (length(a) < {n})",
        f"ALTER TABLE {table} ADD c{n} AS (upper(a)) NOT NULL",
        f"ALTER TABLE {table} ADD c{n} AS (date(a))",
        f"ALTER TABLE {table} RENAME c{n} TO c{n // 2}",
        f"CREATE TABLE {table} (id INT PRIMARY KEY DEFAULT {n}, a ANY) STRICT",
        f"CREATE TABLE {table} AS SELECT value a FROM json_each('[1, 2.5, null]')",
        f"ALTER TABLE {table} DROP c{n}",
        f"ALTER TABLE {table} RENAME TO t{n % 2}",
        f"CREATE INDEX i{n} ON {table} (a)",
    ]
    return rng.choice(
        [
            (
                f"INSERT {conflict} INTO user VALUES (NULL, ?, ?, ?) RETURNING id",
                [f"{word}{n}", n / 3 - 1, f"2024-01-{n:02}"],
            ),
            ("INSERT INTO post (user, body) SELECT id, ? FROM user LIMIT 2 RETURNING *", [text]),
            ("INSERT INTO post (user, body) VALUES (:user, :body)", {"user": n, "body": text}),
            ("INSERT INTO tag VALUES (?, ?)", [n, word]),
            ("DELETE FROM tag WHERE post = ?", [n]),
            ("DELETE FROM post WHERE id = ?", [n]),
            ("DELETE FROM user WHERE id = (SELECT max(id) FROM user)", []),
            ("UPDATE user SET credit = credit * 3 + ?", [n]),
            ("INSERT INTO once VALUES (?)", [n]),
            ('INSERT INTO "odd "" name" VALUES (?, ?)', [word, rng.choice(VALUES)]),
            ('INSERT INTO "odd "" name" VALUES (?, CAST(? AS TEXT))', [word, b"\xff\xfe"]),
            ('DELETE FROM "odd "" name" WHERE oid % 7 = ?', [n]),
            (f"INSERT INTO {rng.choice(['notes', 'memos'])} VALUES (?)", [text]),
            (f"DELETE FROM {rng.choice(['notes', 'memos'])} WHERE rowid = ?", [n]),
            ("REPLACE INTO places VALUES (?, ?, ?)", [n, n / 2, n]),
            (rng.choice(definitions), []),
            (rng.choice(definitions), []),
            (f"INSERT INTO {table} (a) VALUES (?)", [text]),
            (NEW_USER, [f"{word}{n}"]),
            ("INSERT INTO auth_group (name) VALUES (?) RETURNING id", [word]),
            ("INSERT INTO auth_user_groups (user_id, group_id) VALUES (?, ?)", [n // 2, n // 3]),
            ("INSERT INTO auth_user_user_permissions (user_id, permission_id) VALUES (?, ?)", [n // 3, 3 * n]),
            ("DELETE FROM auth_user WHERE id = ?", [n]),
            ("DELETE FROM auth_user_groups WHERE user_id = ?", [n]),
            ("REPLACE INTO django_session VALUES (?, ?, ?)", [word, text, n]),
            question(rng),
        ]
    )


def question(rng):
    return rng.choice(
        [
            ("SELECT rowid, rank FROM words WHERE words MATCH ? ORDER BY rank", [rng.choice(WORDS)]),
            ("SELECT rowid, highlight(notes, 0, '<', '>') FROM notes(?)", [rng.choice(WORDS)]),
            ("SELECT rowid, snippet(memos) FROM memos WHERE memos MATCH ?", [rng.choice(WORDS)]),
            ("SELECT * FROM post WHERE user = ?", [rng.randrange(5)]),
            ('SELECT oid, rowid, quote(CAST(value AS BLOB)), typeof(value) FROM "odd "" name"', []),
            *((f"SELECT * FROM {table}", []) for table in ("tag", "totals", "t0", "places WHERE low > 2")),
            ("SELECT id FROM user WHERE date(joined) > '2024-01-05'", []),
            ("SELECT * FROM sqlite_sequence", []),
            ("SELECT username, codename FROM auth_user, auth_permission WHERE content_type_id = 2 LIMIT 9", []),
        ]
    )


class History:
    """The first machine never commits. The second commits, restarts, loads, and runs all queries and dry runs."""

    def __init__(self, seed, folder, first):
        self.rng, self.counts = random.Random(seed), Counter()
        self.paths = [folder / name for name in ("first.db", "second.db")]
        self.plain = sqlite3.connect(shutil.copy(first, folder / "plain.db"), isolation_level=None)
        self.plain.executescript("PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF")
        self.machines = [epaxos.SqliteMachine(path) for path in self.paths]
        for machine in self.machines:
            machine.load(epaxos.SqliteMachine(first).frozen_view())
            machine.commit(b"0")
        self.log, self.view = [], None

    def plainly(self, statements):
        try:
            self.plain.execute("BEGIN")
            rows = [self.plain.execute(*each).fetchall() for each in statements]
            self.plain.execute("COMMIT")
            return repr(rows)
        except sqlite3.Error as error:
            self.plain.rollback()
            return f"refused: {error}"

    def everywhere(self, statements, kind=CHECKED_WRITE, *, is_plain=True):
        data = command(call_of(statements), kind, TIME_MS + self.rng.randrange(10**6), self.rng.randbytes(16))
        self.log += [data] * (kind == CHECKED_WRITE)
        found = {outcome(each, data) for each in self.machines[kind == QUERY :]}
        found |= {self.plainly(statements)} if is_plain else set()
        assert len(found) == 1, statements
        self.counts["refused" if found.pop().startswith("refused") else "answered"] += 1

    def command(self):
        draw, statements = self.rng.random(), [statement(self.rng) for _ in range(self.rng.choice([1, 1, 2, 3]))]
        if draw < 0.1:
            self.everywhere([self.rng.choice(CHANCE)], is_plain=False)
        elif draw < 0.25:
            self.everywhere([question(self.rng)], QUERY)
        elif draw < 0.3:
            self.machines[1].apply(command(call_of(statements), DRY_RUN))
        else:
            self.everywhere(statements)

    def event(self):
        draw, second = self.rng.random(), self.machines[1]
        if draw < 0.15:
            second.commit(b"%d" % len(self.log))
        elif draw < 0.18:
            self.restart()
        elif draw < 0.23 and self.view is None:
            second.commit(b"%d" % len(self.log))
            self.view = len(self.log), read(self.machines[0].frozen_view())[0], second.frozen_view()
        elif draw < 0.23:
            self.load()

    def load(self):
        """Load a view that commands and commits have passed."""
        (position, expected, view), second = self.view, self.machines[1]
        digest, chunks = read(view)
        second.load(chunks)
        assert digest == read(second.frozen_view())[0] == expected
        second.commit(b"%d" % position)
        self.counts["loads"] += 1
        self.restart() if self.rng.random() < 0.5 else self.replay()

    def restart(self):
        self.machines[1].close()
        self.machines[1] = epaxos.SqliteMachine(self.paths[1])
        self.counts["restarts"] += 1
        self.replay()

    def replay(self):
        self.view = None
        for data in self.log[int(self.machines[1].committed()) :]:
            outcome(self.machines[1], data)

    def compare_files(self):
        assert len({read(each.frozen_view())[0] for each in self.machines}) == 1
        kinds = "type IN ('table', 'virtual') AND name NOT IN ('stamped', 'sqlite_schema', 'sqlite_temp_schema')"
        names = [name for (name,) in self.plain.execute(f"SELECT name FROM pragma_table_list WHERE {kinds}")]
        for machine, path in zip(self.machines, self.paths, strict=True):
            machine.commit(b"end")
            machine.close()
            with closing(sqlite3.connect(path)) as db:
                assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
                assert db.execute("PRAGMA foreign_key_check").fetchall() == []
                db.execute("INSERT INTO words (words, rank) VALUES ('integrity-check', 1)")
                db.text_factory = self.plain.text_factory = bytes
                for name in names:
                    rows = 'SELECT * FROM "{}"'.format(name.replace('"', '""'))
                    assert repr(db.execute(rows).fetchall()) == repr(self.plain.execute(rows).fetchall()), name

    def close(self):
        for each in (*self.machines, self.plain):
            each.close()


@pytest.fixture(scope="module")
def of_django(tmp_path_factory):
    pytest.importorskip("django")
    path = tmp_path_factory.mktemp("django") / "site.db"
    subprocess.run([sys.executable, "-c", MIGRATE, path], check=True)
    return path


@pytest.mark.parametrize("seed", slow_except(SEEDS, 1, 2))
def test_machines_agree_with_plain_sqlite(seed, of_django, tmp_path):
    first, is_bootstrapped = shutil.copy(of_django, tmp_path / "old.db"), seed % 2
    if is_bootstrapped:  # VACUUM moves each virtual table after its inner tables
        with closing(sqlite3.connect(first)) as old:
            old.executescript(";".join([SCHEMA, "INSERT INTO notes VALUES ('ant')", "ANALYZE", NO_SAMPLES, "VACUUM"]))
    with closing(History(seed, tmp_path, first)) as history:
        history.everywhere([(sql, []) for sql in SCHEMA.split(";;")])
        for _ in range(200):
            history.command()
            history.event()
        history.compare_files()
    assert min(history.counts["answered"], history.counts["refused"]) > 20
    assert history.counts["loads"] + history.counts["restarts"] > 1
