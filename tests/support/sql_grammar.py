"""Random schemas, writes and migrations, over so few names and values that they meet."""

import re

_RULES = {
    "T": "t|t|t|u|u|v",
    "ANY": "<T>|<T>|<T>|<T>|w|f",
    "C": "a|b|c|a|b|c|id",
    "NEW": "d|e",
    "I": "i|j|k|l",
    "V": "0|1|2|3|1|2|3|4|5|6|-1|NULL|1.0|2.5|1e308|9007199254740993|'1'|'a'|'A'|'a '|''|x'61'|'2020-01-31'|false",
    "E": "<V>|<V>|<C>|<C>|<C> + <V>|lower(<C>)|typeof(<C>)|coalesce(<C>, <V>)|CAST(<C> AS TEXT)|date(<C>)",
    "X": "<V>|<V>|<V>|<V>|<V>|<V>|(SELECT <E> FROM <ANY> <W> LIMIT 1)|(SELECT group_concat(<C>) FROM <ANY> <W>)",
    "P": "<C> = :x|<C> > :x|<C> = <V>|<C> > <V>|<C> IS NULL|<C> LIKE 'a%'|<E> = <E>|<C> IN (SELECT <C> FROM <ANY>)",
    "W": "|WHERE <P>|WHERE <P> AND <P>|WHERE <P> OR <P>|WHERE <C> > 0 AND <C> > 0|WHERE <C> = 2 AND <C> = 2",
    "OR": "||||OR IGNORE|OR REPLACE|OR FAIL|OR ROLLBACK",
    "TYPE": "|INT|TEXT|REAL|BLOB|NUMERIC|VARCHAR(9)",
    "ACTION": "CASCADE|CASCADE|SET NULL|SET DEFAULT|RESTRICT|NO ACTION",
    "KEY": "ON DELETE <ACTION>|ON UPDATE <ACTION>|ON DELETE <ACTION> DEFERRABLE INITIALLY DEFERRED",
    "MORE": "|||||DEFAULT <V>|NOT NULL DEFAULT <V>|COLLATE NOCASE|CHECK (<C> IS NOT <V>)|REFERENCES <T> <KEY>",
    "COLUMN": "<TYPE> <MORE>|<TYPE> <MORE>|<TYPE> <MORE>|<TYPE> <MORE>|<TYPE> <MORE>|<TYPE> UNIQUE ON CONFLICT REPLACE",
    "GENERATED": '||, g <TYPE> AS (<E>) STORED|, g <TYPE> AS (<E>)|, g AS (a < "z") STORED',
    "REST": "a <COLUMN>, b <COLUMN>, c <COLUMN> <GENERATED>",
    "BODY": "(id INTEGER PRIMARY KEY, <REST>)|(id INTEGER PRIMARY KEY AUTOINCREMENT, <REST>)|"
    "(id <TYPE> PRIMARY KEY, <REST>)|(id <TYPE> PRIMARY KEY DEFAULT <V>, <REST>) WITHOUT ROWID|"
    "(id INTEGER PRIMARY KEY, a ANY, b TEXT, c REAL) STRICT",
    "ON": "<I> ON <T> (<C>)|<I> ON <T> (<C>)|<I> ON <T> (<C>, <C> DESC)|<I> ON <T> (<E>)|<I> ON <T> (<NEW>)",
    "INDEX": "CREATE INDEX <ON>|CREATE INDEX <ON>|CREATE INDEX <ON> WHERE <C> > <V>|CREATE UNIQUE INDEX <ON>",
    "CHANGE": "INSERT <OR> INTO <ANY> (a, b, c) VALUES (<X>, <X>, <X>)|"
    "INSERT <OR> INTO <T> (id, a) VALUES (<V>, <X>), (<V>, <X>)|"
    "INSERT <OR> INTO <ANY> (a, b, c) SELECT <E>, <E>, <E> FROM <ANY> <W> LIMIT 5|"
    "INSERT INTO <T> (id, a) VALUES (<V>, <X>) ON CONFLICT DO UPDATE SET b = excluded.a|"
    "UPDATE <OR> <ANY> SET <C> = <X> <W>|UPDATE <OR> <T> SET <C> = <E> <W>|UPDATE <T> SET <NEW> = <E> <W>|"
    "UPDATE <T> SET a = 7 WHERE id = (SELECT id FROM <T> <W> LIMIT 1)|DELETE FROM <ANY> WHERE <P>",
    "READ": "SELECT * FROM <ANY> <W>|SELECT id FROM <T> <W>|SELECT <NEW>, typeof(<NEW>) FROM <T>|"
    "SELECT id FROM <T> WHERE <NEW> = <V>|SELECT x.id, y.a FROM <T> x JOIN <ANY> y ON x.<C> = y.<C> LIMIT 9|"
    "SELECT rowid FROM f WHERE f MATCH 'a'|PRAGMA foreign_key_check(<T>)|PRAGMA index_list(<T>)|PRAGMA user_version|"
    "PRAGMA table_info(<ANY>)|PRAGMA application_id",
    "PLANNED": "SELECT id FROM t WHERE <C> = 2 AND <C> > 0|SELECT x.id, y.id FROM t x, t y WHERE x.<C> = y.<C> LIMIT 9",
    "MODULE": "fts5(a, b, c)|fts4(a, b, c)|fts5(a, b, c, content='')|rtree(a, b, c)",
    "TEXT": "INSERT INTO f (a, b) VALUES ('a', <V>)|INSERT INTO f (a, b) VALUES ('a a b', <V>)|<DEFINE>|"
    "DELETE FROM f WHERE rowid = <V>|SELECT rowid FROM f WHERE f MATCH 'a'|SELECT rowid FROM f WHERE f MATCH 'a'|"
    "SELECT rank FROM f('a')|INSERT INTO f (f) VALUES ('optimize')|INSERT INTO f (f, rank) VALUES ('rank', 'bm25(2)')",
    "EVENT": "AFTER INSERT ON <T>|AFTER UPDATE ON <T>|AFTER DELETE ON <T>|BEFORE UPDATE ON <T>|INSTEAD OF INSERT ON w",
    "ADD": "<TYPE> <MORE>|<TYPE> DEFAULT <V>|<TYPE> AS (<E>)|TEXT DEFAULT false|REAL DEFAULT 9007199254740993",
    "DEFINE": "<INDEX>|<INDEX>|<INDEX>|DROP INDEX <I>|DROP INDEX <I>|CREATE TABLE <T> <BODY>|"
    "CREATE TABLE <T> AS SELECT * FROM <ANY>|ALTER TABLE <T> ADD <NEW> <ADD>|ALTER TABLE <T> ADD <NEW> <ADD>|"
    "ALTER TABLE <T> DROP <NEW>|ALTER TABLE <T> RENAME <C> TO <NEW>|ALTER TABLE <ANY> RENAME TO <T>|"
    "CREATE VIEW w AS SELECT id, a, b, c FROM <T>|DROP VIEW w|CREATE VIRTUAL TABLE f USING <MODULE>|"
    "CREATE TRIGGER r<I> <EVENT> BEGIN <CHANGE>; END|DROP TRIGGER r<I>|PRAGMA user_version = 3",
    "STATEMENT": "<CHANGE>|<CHANGE>|<CHANGE>|<CHANGE> RETURNING *|WITH n AS (SELECT 1) <CHANGE>|"
    "<READ>|<DEFINE>|<DEFINE>",
    "ID": "1|2|3|4|5|6",
    "UP": "<ID>|<ID>|<ID>|NULL",
    "SLUG": "'a'|'b'|'c'|'A'|NULL",
    "DEFER": "|DEFERRABLE INITIALLY DEFERRED|DEFERRABLE INITIALLY DEFERRED",
    "CLAUSE": "||ON CONFLICT REPLACE",
    "NODE": "node|node|node|leaf",
    "SHAPE": "(id INTEGER PRIMARY KEY <CLAUSE>, slug UNIQUE <CLAUSE>, up REFERENCES <NODE> ON DELETE <ACTION> <DEFER>)|"
    "(id INTEGER PRIMARY KEY, slug UNIQUE <CLAUSE>, up REFERENCES <NODE> ON DELETE SET NULL <DEFER>)|"
    "(id INTEGER PRIMARY KEY, slug UNIQUE, up REFERENCES node ON DELETE SET NULL DEFERRABLE INITIALLY DEFERRED)|"
    "(id PRIMARY KEY, slug, up REFERENCES <NODE> ON DELETE <ACTION> ON UPDATE <ACTION> <DEFER>, "
    "UNIQUE (slug, up) <CLAUSE>) WITHOUT ROWID",
    "GRAFT": "INSERT <OR> INTO <NODE> VALUES (<ID>, <SLUG>, <UP>)|REPLACE INTO <NODE> VALUES (<ID>, <SLUG>, <UP>)|"
    "REPLACE INTO <NODE> VALUES (<ID>, NULL, <UP>)|INSERT INTO <NODE> VALUES (<ID>, NULL, <UP>)|"
    "UPDATE OR REPLACE <NODE> SET slug = <SLUG> WHERE id = <ID>|UPDATE <OR> <NODE> SET slug = <SLUG> WHERE up > 0|"
    "UPDATE <OR> <NODE> SET id = <ID> WHERE id = <ID>|UPDATE <OR> <NODE> SET up = <UP> WHERE id = <ID>|"
    "INSERT INTO <NODE> VALUES (<ID>, <SLUG>, <UP>) ON CONFLICT (id) DO UPDATE SET slug = excluded.slug|"
    "DELETE FROM <NODE> WHERE id = <ID>|SELECT id FROM <NODE> WHERE up = <ID>",
    "WHEN": "AFTER|AFTER|BEFORE",
    "HOW": "INSERT|UPDATE|DELETE",
    "HOOK": "CREATE TRIGGER h<I> <WHEN> <HOW> ON <NODE> BEGIN <GRAFT>; END|DROP TRIGGER h<I>",
    "WORD": "ant|bee|cat",
    "NOTE": "REPLACE INTO note VALUES (<ID>, '<WORD>')|REPLACE INTO note VALUES (<ID>, '<WORD> <WORD>')|"
    "DELETE FROM note WHERE id = <ID>|UPDATE note SET body = '<WORD>' WHERE id = <ID>|"
    "SELECT rowid FROM search('<WORD>') ORDER BY rank|SELECT body FROM search('<WORD>')|"
    "INSERT INTO t (a) SELECT rowid FROM search('<WORD>') ORDER BY rank LIMIT 2",
    "SUFFIX": "content|content|docsize|stat|data",
    "OPTION": "|, content=''|, content=t|, c=t|, columnsize=0|/* content=t */|"
    ", tokenize=\"unicode61 tokenchars 'content=x'\"",
    "LOOKALIKE": "CREATE TABLE g_<SUFFIX> (a)|CREATE INDEX g<I> ON g_<SUFFIX> (a)|"
    "CREATE VIRTUAL TABLE g USING fts5(a <OPTION>)|CREATE VIRTUAL TABLE g USING fts5(a <OPTION>)|"
    "CREATE VIRTUAL TABLE g USING fts4(a, matchinfo=fts3)|INSERT INTO g (a) VALUES ('ant')|DROP TABLE g|"
    "ALTER TABLE g RENAME TO gone",
    "QUOTED": 'CREATE INDEX q<I> ON <T> (<C>) WHERE <C> != "<NEW>"|CREATE INDEX q<I> ON <T> (<C> > "<NEW>")|'
    "CREATE INDEX q<I> ON <T> (<C>) WHERE <C> = true",
    "NAMING": "ADD <NEW> DEFAULT <V>|ADD z DEFAULT <V>|ADD true DEFAULT <V>|RENAME <C> TO <NEW>",
    "OWN": "random()|date('now')|last_insert_rowid()|changes()|(SELECT group_concat(rowid) FROM sqlite_master)|"
    "(SELECT group_concat(name) FROM sqlite_master)|(SELECT sum(rootpage) FROM sqlite_master)",
}
_CHOICES = {name: text.split("|") for name, text in _RULES.items()}
_FILL = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20) "
    "INSERT OR IGNORE INTO {0} (id, a, b, c) SELECT i, 21 - i, 1 + i % 2, 1 + i * 7 % 11 FROM n"
)
_REBUILD = (
    *(
        "PRAGMA foreign_keys = OFF",
        "CREATE TABLE new <BODY>",
        "INSERT INTO new (id, a, b, c) SELECT id, a, b, c FROM {0}",
    ),
    *("DROP TABLE {0}", "ALTER TABLE new RENAME TO {0}"),
)
_RENAMING = (
    *("ALTER TABLE t RENAME TO old", "CREATE TABLE t (id INTEGER PRIMARY KEY, a, b, c)"),
    *("INSERT INTO t SELECT id, a, b, c FROM old", "DROP TABLE old"),
    *("CREATE INDEX IF NOT EXISTS j ON t (c)", "CREATE INDEX IF NOT EXISTS i ON t (b)", *["<PLANNED>"] * 6),
)
_TREE = (
    "CREATE TABLE tag (id INTEGER PRIMARY KEY, parent REFERENCES tag ON DELETE SET NULL, name UNIQUE)",
    *("CREATE INDEX by_parent ON tag (parent)", "INSERT INTO tag VALUES (1, NULL, 'a'), (2, 1, 'A'), (3, 1, <V>)"),
    "UPDATE OR REPLACE tag SET name = lower(name) WHERE parent > 0",
)
_R_TREE = (
    "CREATE VIRTUAL TABLE IF NOT EXISTS box USING rtree (id, low, high)",
    "REPLACE INTO box VALUES (1, 1, 2), (2, 2, 3)",
    "CREATE TRIGGER IF NOT EXISTS moved AFTER UPDATE ON t BEGIN UPDATE box SET high = 9; END",
    "UPDATE t SET a = a WHERE id = (SELECT id FROM box WHERE low < <V> LIMIT 1)",
)
NOTES = (
    "CREATE TABLE note (id INTEGER PRIMARY KEY, body)",
    "CREATE VIRTUAL TABLE search USING fts5(body, content=note, content_rowid=id)",
    "CREATE TRIGGER added AFTER INSERT ON note BEGIN INSERT INTO search (rowid, body) VALUES (new.id, new.body); END",
    "CREATE TRIGGER removed AFTER DELETE ON note BEGIN "
    "INSERT INTO search (search, rowid, body) VALUES ('delete', old.id, old.body); END",
)
"""REPLACE fires no trigger for the old row, so the words of that row stay in the index."""
_NODES = (
    *("CREATE TABLE node <SHAPE>", "CREATE TABLE leaf <SHAPE>"),
    *("CREATE INDEX node_up ON node (up)", "CREATE INDEX leaf_up ON leaf (up)"),
)
_WIDE = (
    f"CREATE TABLE wide ({', '.join(f'c{number}' for number in range(2_000))})",
    "INSERT INTO wide (rowid, c0, c1999) VALUES (<ID>, <V>, <V>)",
)


def grow(rng, text):
    """Return the text with a random choice in the place of each <RULE>."""
    return re.sub(r"<([A-Z]+)>", lambda found: grow(rng, rng.choice(_CHOICES[found[1]])), text)


def first_statements(rng):
    """Return the statements that give three tables their first rows."""
    tables = [each.format(table) for each in ("CREATE TABLE {0} <BODY>", _FILL) for table in "tuv"]
    indexes = ["CREATE INDEX i ON t (b)", "CREATE INDEX j ON t (<C>)", "<INDEX>", "<INDEX>"]
    return [grow(rng, each) for each in [*tables, *indexes, *["<DEFINE>"] * 3]]


def calls(rng):
    """Yield lists of statements for ever. Some histories dwell on one topic, so that its rare states are reached."""
    topic, mixed = rng.choice([None, None, _of_trees, _of_trees, _of_notes, _of_names]), _mixed(rng)
    on_topic = mixed if topic is None else topic(rng)
    while True:
        yield [grow(rng, each) for each in next(on_topic if rng.random() < 0.8 else mixed)]


def _of_trees(rng):
    """REPLACE with deferred keys, and with keys that lead back to their own table."""
    yield _NODES
    while True:
        if (draw := rng.random()) < 0.06:
            yield ["<HOOK>"]
        elif draw < 0.2:  # children come before their parent
            first, child, parent = rng.sample(range(1, 30), 3)
            yield [f"INSERT {rng.choice(['OR REPLACE', '<OR>'])} INTO node VALUES ({first}, NULL, {parent})"]
            yield [f"INSERT INTO node VALUES ({each}, NULL, {up})" for each, up in ((child, parent), (parent, "NULL"))]
            yield [f"INSERT INTO node VALUES ({child + 30}, NULL, {rng.randrange(60)})"] if draw < 0.15 else ["<GRAFT>"]
        else:
            yield ["<GRAFT>"] * rng.choice([1, 1, 1, 2, 3])


def _of_notes(rng):
    """FTS5 with external content."""
    yield NOTES
    while True:
        yield ["<NOTE>"] * rng.choice([1, 1, 2])


def _of_names(rng):
    """Schemas that a snapshot may get wrong."""
    while True:
        if (draw := rng.random()) < 0.015:
            yield _WIDE
        elif draw < 0.15:
            table = grow(rng, "g_<SUFFIX>")
            yield [
                *(f"DROP TABLE IF EXISTS {each}" for each in ("g", table)),
                *(f"CREATE TABLE {table} (a)", f"CREATE INDEX {table}_a ON {table} (a)"),
                "CREATE VIRTUAL TABLE g USING fts5(a <OPTION>)",
            ]
        else:
            yield ["<LOOKALIKE>"] if draw < 0.6 else ["<QUOTED>"] if draw < 0.8 else ["ALTER TABLE <T> <NAMING>"]


def _mixed(rng):
    """Many calls come again, so that some replicas have them prepared."""
    recent = []
    while True:
        draw, table = rng.random(), rng.choice("tuv")
        if draw < 0.05:
            call = [each.format(table) for each in _REBUILD]
        elif draw < 0.06:
            call = ["DROP TABLE <ANY>"]
        elif draw < 0.09:
            call = _RENAMING
        elif draw < 0.11:
            call = [f"ALTER TABLE {table} ADD d <ADD>", f"CREATE INDEX {table}d ON {table} (d)"]
        elif draw < 0.12:
            call = rng.choice([_R_TREE, _TREE])
        elif draw < 0.18:
            call = ["CREATE VIRTUAL TABLE IF NOT EXISTS f USING <MODULE>", *["<TEXT>"] * rng.randrange(1, 5)]
        elif draw < 0.22:
            call = ["DROP TABLE IF EXISTS own", "CREATE TABLE own AS SELECT <OWN> a", "SELECT *, <OWN> FROM own"]
        elif draw < 0.25:
            call = [grow(rng, "INSERT <OR> INTO <T> (a, b) VALUES (<V>, <V>)")] * 3
        elif draw < 0.4 and recent:
            call = [rng.choice(recent[-12:])]
        else:
            recent += (call := [grow(rng, "<STATEMENT>") for _ in range(rng.choice([1, 1, 1, 2, 3]))])
        yield call
