"""Machines in the styles that people write, on a real PostgreSQL. The guard must keep each of them working."""

import importlib.util
import os
import shutil
import signal
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import epaxos
from epaxos.machines.durable import MachineDatabase
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.interface import LostTransaction
from tests.conftest import WITHIN_S

pytestmark = pytest.mark.e2e
SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"


@pytest.fixture(scope="module")
def dsn():
    initdb = shutil.which("initdb")
    if not (initdb and importlib.util.find_spec("psycopg") and importlib.util.find_spec("psycopg2")):
        pytest.skip("PostgreSQL or its drivers are missing: `.ci/install programs` installs them")
    with TemporaryDirectory() as folder:
        if user := None if os.getuid() else "nobody":  # PostgreSQL refuses to run as root
            shutil.chown(folder, user)
        how = {"user": user, "cwd": folder, "text": True, "env": {"LC_ALL": "C"}}
        subprocess.run([initdb, "-N", "-Atrust", "-EUTF8", "-Utest", "."], check=True, timeout=WITHIN_S, **how)
        line = [Path(initdb).resolve().with_name("postgres"), "-F", "-D.", "-h", "", "-k", folder]
        with subprocess.Popen(line, stderr=subprocess.PIPE, **how) as server:
            try:
                assert any("ready to accept" in each for each in server.stderr)
                server.stderr.close()
                yield f"host={folder} user=test dbname=postgres"
            finally:
                server.send_signal(signal.SIGINT)


class Plain(epaxos.DurableStateMachine):
    driver = "psycopg"

    def __init__(self, dsn):
        self.db, self.has_begun = importlib.import_module(self.driver).connect(dsn), False
        self.run("CREATE TEMPORARY TABLE numbers (n int)")
        self.db.commit()

    def run(self, sql):
        (cursor := self.db.cursor()).execute(sql)
        return cursor

    def begin(self):
        pass

    def end(self):
        self.db.commit()

    def apply(self, command):
        if not self.has_begun:
            self.begin()
            self.has_begun = True
        self.run(command.decode())
        return b""

    def commit(self, position):
        self.db.cursor().execute("SELECT 1")
        self.end()
        self.has_begun = False

    def committed(self):
        self.db.rollback()
        self.has_begun = False
        return b""

    def close(self):
        self.db.close()


class OldDriver(Plain):
    driver = "psycopg2"


class SetsSession(OldDriver):
    def begin(self):
        self.db.set_session(isolation_level="SERIALIZABLE")


class SetsTransaction(Plain):
    def begin(self):
        self.run(SERIALIZABLE)


class Autocommit(Plain):
    def begin(self):
        self.db.autocommit = True
        self.run("BEGIN")


class BlockByHand(Plain):
    def begin(self):
        self.block = self.db.transaction()
        self.block.__enter__()
        self.run(SERIALIZABLE)

    def end(self):
        self.block.__exit__(None, None, None)


class Blocks(Plain):
    def apply(self, command):
        with self.db.transaction():
            self.run(SERIALIZABLE)
            return super().apply(command)


class UndoneBlocks(Plain):
    def apply(self, command):
        if command == WRITE:
            with self.db.transaction() as block:
                super().apply(command)
                raise importlib.import_module("psycopg").Rollback(block)
            with self.db.transaction(), suppress(self.db.DataError):
                super().apply(command + b"; " + FAILING)
            with suppress(self.db.DataError), self.db.transaction():
                super().apply(command + b"; " + FAILING)
            with self.db.transaction(force_rollback=True):
                super().apply(command)
        return super().apply(command)


WRITE, READ, FAILING = b"INSERT INTO numbers VALUES (1)", b"SELECT 1", b"SELECT 1 / 0"
STYLES = Plain, OldDriver, SetsSession, SetsTransaction, Autocommit, BlockByHand, Blocks, UndoneBlocks


def guard_of(machine):
    guard = HostedMachine(machine, None, lambda *_: None).guard
    MachineDatabase(machine, guard, None, int).committed()
    return guard


@pytest.mark.parametrize("style", STYLES)
def test_a_crash_keeps_exactly_the_committed_writes(dsn, style):
    with closing(style(dsn)) as machine:
        guard = guard_of(machine)
        for commands in (WRITE, READ, WRITE), (READ, WRITE), (WRITE, FAILING, WRITE):
            for command in commands:
                with suppress(machine.db.DataError):
                    guard.apply(command, is_query=command != WRITE)
            guard.commit(b"position")
        guard.apply(WRITE, is_query=False)
        machine.run("ROLLBACK")
        assert machine.run("SELECT count(*) FROM numbers").fetchone() == (5,)


@pytest.mark.parametrize("style", [Plain, OldDriver, Autocommit, BlockByHand])
def test_a_rollback_of_earlier_commands_stops_the_replica(dsn, style):
    with closing(style(dsn)) as machine:
        (guard := guard_of(machine)).apply(WRITE, is_query=False)
        with pytest.raises(LostTransaction):
            guard.apply(b"ROLLBACK", is_query=False)


@pytest.mark.parametrize("style", [Plain, OldDriver])
def test_the_transaction_of_a_read_has_no_idle_timeout(dsn, style):
    with closing(style(f"{dsn} options=-cidle_in_transaction_session_timeout=1h")) as machine:
        guard_of(machine).apply(READ, is_query=True)
        assert machine.run("SHOW idle_in_transaction_session_timeout").fetchone() == ("0",)
