"""A real PostgreSQL or MariaDB, on a Unix socket in a temporary directory. A crash takes its last commits."""

import importlib.util
import os
import shutil
import signal
import subprocess
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest

from tests.conftest import WITHIN_S


class Server:
    user = None

    @classmethod
    @contextmanager
    def running(cls):
        if not (shutil.which(cls.program) and all(map(importlib.util.find_spec, cls.drivers))):
            pytest.skip(f"{cls.__name__} or its drivers are missing: `.ci/install programs` installs them")
        with TemporaryDirectory() as folder:
            server = cls(folder)
            try:
                server.start()
                yield server
            finally:
                server.crash()

    def __init__(self, folder):
        self.folder, self.path = folder, Path(shutil.which(self.program)).resolve()
        if self.user:
            shutil.chown(folder, self.user)
        self._how = {"user": self.user, "cwd": folder, "text": True, "env": {"LC_ALL": "C", "PATH": os.defpath}}
        subprocess.run(self.creation(), check=True, timeout=WITHIN_S, **self._how)

    def start(self):
        self._process = subprocess.Popen(self.line(), stderr=subprocess.PIPE, **self._how)
        with self._process.stderr as lines:
            assert any(self.ready in line for line in lines)

    def crash(self):
        self._process.send_signal(self.crash_signal)
        self._process.wait(WITHIN_S)

    def ask(self, sql):
        with closing(self.admin()) as db, db.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def new_database(self):
        self.ask(self.addition.format(name := f"db{uuid4().hex}"))
        return name


class Postgres(Server):
    program, ready, crash_signal = "initdb", "ready to accept", signal.SIGQUIT
    drivers = "psycopg", "psycopg2", "pg8000", "sqlalchemy"
    user = None if os.getuid() else "nobody"  # it refuses to run as root
    addition = "CREATE USER {0}; CREATE SCHEMA AUTHORIZATION {0}; ALTER USER {0} SET synchronous_commit = off"
    flush = "CHECKPOINT"

    def creation(self):
        return [self.path, "-N", "-Atrust", "-EUTF8", "-Utest", "."]

    def line(self):
        return [self.path.with_name("postgres"), "-F", "-D.", "-h", "", "-k", self.folder, "-cwal_writer_delay=10s"]

    def admin(self):
        return import_module("psycopg").connect(host=self.folder, user="test", dbname="postgres", autocommit=True)

    def disconnect(self, name):
        self.ask(f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = '{name}'")


class MariaDb(Server):
    program, ready, crash_signal = "mariadbd", "ready for connections", signal.SIGKILL
    drivers = ("pymysql",)
    addition = "CREATE DATABASE {0}"
    flush = "FLUSH ENGINE LOGS"

    def options(self):
        places = f"--basedir={self.path.parents[1]}", f"--datadir={self.folder}"
        return ["--no-defaults", *places, "--innodb-log-file-size=8M", "--skip-name-resolve"]

    def creation(self):
        return [shutil.which("mariadb-install-db"), *self.options()]

    def line(self):
        access = "--user=root", "--skip-networking", f"--socket={self.folder}/socket", "--skip-grant-tables"
        return [self.path, *self.options(), *access, "--innodb-flush-log-at-trx-commit=0"]

    def admin(self):
        return import_module("pymysql").connect(unix_socket=f"{self.folder}/socket", user="root")

    def disconnect(self, name):
        for (id_,) in self.ask(f"SELECT id FROM information_schema.processlist WHERE db = '{name}'"):
            self.ask(f"KILL {id_}")
