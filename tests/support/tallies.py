"""One `DatabaseMachine` for each driver. It counts, and makes the mistakes that its commands name."""

import sqlite3
from contextlib import contextmanager, nullcontext, suppress
from importlib import import_module

import lmdb

import epaxos


class Tally(epaxos.DatabaseMachine):
    """On sqlite3. A command is a list of the methods to call, and its result is the count."""

    blob, placeholder = "blob", "?"

    def __init__(self, name=":memory:", server=None):
        self.name, self.server = name, server

    def open(self):
        (db := sqlite3.connect(self.name)).execute("PRAGMA synchronous = OFF")
        return db

    def connect(self):
        self.db = self.open()
        self.run("CREATE TABLE IF NOT EXISTS tally (id int PRIMARY KEY, n int)")
        self.run(f"CREATE TABLE IF NOT EXISTS replica (place {self.blob})")
        if not self.run("SELECT * FROM replica").fetchall():
            self.run("INSERT INTO tally VALUES (1, 0)")
            self.run("INSERT INTO replica VALUES (?)", b"")
        self.db.commit()
        return self.db

    def run(self, sql, *values):
        (cursor := self.db.cursor()).execute(sql.replace("?", self.placeholder), values)
        return cursor

    def read_position(self):
        return self.run("SELECT place FROM replica").fetchall()[0][0]

    def move_position(self, old, new):
        return self.run("UPDATE replica SET place = ? WHERE place = ?", new, old).rowcount == 1

    def savepoint(self):
        return nullcontext()

    def apply(self, command):
        for step in command.decode().split():
            getattr(self.db if step in ("commit", "rollback") else self, step)()
        return b"%d" % self.get()

    def save(self):
        return [b"%d" % self.get()]

    def load(self, chunks):
        self.put(int(b"".join(chunks)))

    def get(self):
        return self.run("SELECT n FROM tally").fetchall()[0][0]

    def put(self, n):
        self.run("UPDATE tally SET n = ?", n)

    def add(self):
        self.put(self.get() + 1)

    def refuse(self):
        raise epaxos.Refused(str(self.get()))

    def fail(self):
        self.run("INSERT INTO tally VALUES (1, 0)")

    def catch(self):
        with suppress(Exception):
            self.fail()

    def catch_in_savepoint(self):
        with suppress(Exception), self.savepoint():
            self.fail()


class LmdbConnection:
    def __init__(self, path):
        self._environment = lmdb.open(path, sync=False)
        self.transaction = self._environment.begin(write=True)

    def commit(self):
        self.transaction.commit()
        self.transaction = self._environment.begin(write=True)

    def rollback(self):
        self.transaction.abort()
        self.transaction = self._environment.begin(write=True)

    def close(self):
        self.transaction.abort()
        self._environment.close()


class Lmdb(Tally):
    def connect(self):
        return LmdbConnection(self.name)

    def read_position(self):
        return self.db.transaction.get(b"position", b"")

    def move_position(self, old, new):
        return self.read_position() == old and self.db.transaction.put(b"position", new)

    def get(self):
        return int(self.db.transaction.get(b"n", b"0"))

    def put(self, n):
        self.db.transaction.put(b"n", b"%d" % n)

    def fail(self):
        self.db.transaction.get(b"")


class PyMySql(Tally):
    blob, placeholder = "varbinary(200)", "%s"

    def open(self):
        (db := self.server.admin()).select_db(self.name)
        return db


class Psycopg(Tally):
    blob, placeholder, module = "bytea", "%s", "psycopg"

    def open(self):
        return import_module(self.module).connect(host=self.server.folder, user=self.name, dbname="postgres")

    def savepoint(self):
        return self.db.transaction()


class Psycopg2(Psycopg):
    module = "psycopg2"

    @contextmanager
    def savepoint(self):
        self.run("SAVEPOINT block")
        try:
            yield
        except Exception:
            self.run("ROLLBACK TO block")
            raise
        finally:
            self.run("RELEASE block")


class Pg8000(Psycopg2):
    def open(self):
        connect, path = import_module("pg8000.dbapi").connect, f"{self.server.folder}/.s.PGSQL.5432"
        return connect(self.name, unix_sock=path, database="postgres", ssl_context=False)

    def close(self):
        """pg8000 leaves its buffer to the garbage collector, which fails to flush it if the server has gone."""
        buffer = getattr(vars(self).get("db"), "_sock", None)
        try:
            super().close()
        finally:
            if buffer is not None:
                with suppress(OSError):
                    buffer.close()


class Pool(Psycopg):
    """A session of SQLAlchemy, whose pool reconnects between transactions without a word."""

    def open(self):
        create = import_module("sqlalchemy").create_engine
        self.engine = create("postgresql+psycopg://", creator=super().open, pool_pre_ping=True)
        return import_module("sqlalchemy.orm").Session(self.engine)

    def run(self, sql, *values):
        return self.db.connection().exec_driver_sql(sql.replace("?", "%s"), values)

    def savepoint(self):
        return self.db.begin_nested()

    def close(self):
        if "db" in vars(self):
            super().close()
            self.engine.dispose()
