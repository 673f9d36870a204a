"""`SqliteMachine`: each command is a savepoint in the open transaction of `file.py`."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, ExitStack, closing
from functools import cached_property
from os import PathLike
from pathlib import Path
from threading import get_ident
from time import monotonic
from typing import Any, ClassVar, Final

import cbor2
import trio

from epaxos.command import READ, Command
from epaxos.embedding.object_port import ObjectPort, ServedMachine
from epaxos.errors import ConfigError, MachineError, Refused
from epaxos.machines.host_failures import is_host_failure
from epaxos.machines.interface import DurableStateMachine
from epaxos.machines.opaque import OPAQUE_OP
from epaxos.machines.spool import Spool
from epaxos.replica import Replica
from epaxos.runtime.long_calls import CALLS
from epaxos.sqlite.caller import serving
from epaxos.sqlite.commands import HEAD_BYTES, KEY, QUERY, REFUSAL, TRIAL, WRITE, Head, Rows, parse
from epaxos.sqlite.file import File
from epaxos.sqlite.functions import features
from epaxos.sqlite.snapshots import copied_view, foreign_view
from epaxos.sqlite.statements import Full, Statements

KEPT_BYTES_MAX: Final = 16 << 20
"""With this much in uncommitted commands, the machine asks for a commit."""
_NO_COMMAND: Final = "this replica runs SQLite, whose commands and keys come from the handle of `epaxos.sql(replica)`"


class SqliteMachine(DurableStateMachine, ServedMachine):
    """A replicated SQLite database, for `open_replica`. `epaxos.sql` and `epaxos.connect` give its handle."""

    machine_name: ClassVar[str] = "sqlite"
    commits_before_view: ClassVar[bool] = True
    runtime = f"SQLite {sqlite3.sqlite_version}"
    capabilities = " ".join([f"{runtime}\n", *features()]).encode()

    def __init__(self, path: str | PathLike[str] | None = None) -> None:
        """`path` is the file of this replica, which opens it. Without one, each start fills a temporary file."""
        if path in ("", ":memory:"):
            raise ConfigError("the database needs a file: name one, or leave the path out for a temporary one")
        self._path = None if path is None else Path(path).absolute()
        self._closing = ExitStack()
        self._forget_writes()
        self._timed_reads = 0
        self._failure = ""
        """Why the database lacks writes that have run, if it does."""

    def run(self, execute: Callable[..., Rows], command: Any) -> Any:
        """Override this for logic within a transaction. The handle's `run(command)` calls it, and gets its result.

        `execute(sql, arguments)` runs a statement, and raises Refused if that fails. If `run` raises, nothing has
        changed. It runs at every replica, perhaps several times, so it must depend and act on nothing but the database.
        """
        raise NotImplementedError

    # -- for `open_replica`

    @classmethod
    def serving(cls, replica: Replica, port: ObjectPort | None) -> AbstractAsyncContextManager[object]:
        """As `ServedMachine.serving`."""
        return serving(replica, port, sqlite3.sqlite_version_info, has_run=cls.run is not SqliteMachine.run)

    @staticmethod
    def check_keys(command: Command) -> None:
        """As `DescribedMachine.check_keys`."""
        first, *others = (entry for entry in command if entry.op == OPAQUE_OP)
        if others or first.key != KEY or bool(first.flags & READ) != first.payload.startswith((QUERY, TRIAL)):
            raise Refused(_NO_COMMAND)

    @property
    def timed_reads(self) -> int:
        """As `DescribedMachine.timed_reads`."""
        return self._timed_reads

    @property
    def has_used_libm(self) -> bool:
        """As `ServedMachine.has_used_libm`."""
        return "_statements" in vars(self) and self._statements.has_used_libm

    # -- the file, which is opened at its first use

    @cached_property
    def _file(self) -> File:
        if self._path is None:
            self._path = Path(self._closing.enter_context(tempfile.TemporaryDirectory(prefix="epaxos-")), "sqlite.db")
        try:
            return self._closing.enter_context(closing(File(self._path)))
        except (OSError, sqlite3.Error) as error:
            raise ConfigError(f"{self._path} cannot be opened: {error}") from None

    @cached_property
    def _statements(self) -> Statements:
        statements = Statements(self._file.db, self._is_at_a_peer)
        self._closing.callback(statements.functions.close)
        return statements

    def committed(self) -> bytes:
        self._forget_writes()
        self._statements.forget_schema()
        return self._file.committed()

    def commit(self, position: bytes) -> None:
        self._check_whole()
        self._file.commit(position)
        self._forget_writes()

    def close(self) -> None:
        self._closing.close()
        self._failure = "it is closed"

    def _forget_writes(self) -> None:
        self._kept = Spool(None if self._path is None else self._path.parent)
        """The writes since the last commit. A replica that catches up may run very many before it can commit."""
        self._kept_bytes, self.asks_for_commit = 0, False

    def _is_at_a_peer(self, feature: str) -> bool:
        return any(feature.encode() in each.partition(b"\n")[2].split() for each in self.differing.values())

    def _check_whole(self) -> None:
        if self._failure:
            raise MachineError(f"the database cannot go on: {self._failure}")

    # -- commands

    @trio.lowlevel.enable_ki_protection  # SQLite would swallow a KeyboardInterrupt in one of its callbacks
    def apply(self, command: bytes) -> bytes:
        self._check_whole()
        if (head := Head.of(command)) is None:
            raise Refused(_NO_COMMAND)
        if head.kind == REFUSAL:
            raise Refused(command[HEAD_BYTES:].decode(errors="replace"))
        name = "the write {}.{}.{}".format(*self.running_batch) if head.kind == WRITE else "a query"
        CALLS[get_ident()] = name, monotonic()
        try:
            return self._apply(head, command)
        except Refused as error:
            if head.kind != TRIAL:
                raise
            return str(error).encode(errors="backslashreplace")
        finally:
            CALLS.pop(get_ident(), None)

    def _apply(self, head: Head, command: bytes, full: Full | None = None) -> bytes:
        """With `full` the command runs a second time, and is refused if its rowids were the cause of that error."""
        file, self._statements.full = self._file, full
        head = head._replace(time_ms=max(head.time_ms, file.time_ms))
        if head.kind == QUERY:
            try:
                return self._reply(head, command)
            finally:
                self._timed_reads += self._statements.functions.has_told_time
                self._redo_if_lost()
        file.begin()
        file.db.execute("SAVEPOINT command")
        try:
            file.set_time(head.time_ms)
            reply = self._reply(head, command)
            if full is not None:
                raise full
            file.check_deferred_keys()
        except BaseException as error:
            if isinstance(error, Full) and full is None and not self._failure:
                self._undo()
                return self._apply(head, command, error)
            if head.kind == TRIAL or isinstance(error, Refused):
                self._undo()
            else:
                self._failure = repr(error)
            raise
        if head.kind == TRIAL:
            self._undo()
            return b""
        file.db.execute("RELEASE command")
        self._kept.append(command)
        self._kept_bytes += len(command)
        self.asks_for_commit |= self._kept_bytes >= KEPT_BYTES_MAX
        return reply

    def _reply(self, head: Head, command: bytes) -> bytes:
        """Run the call of a command. As at an object, an exception is its result unless it is a failure of the host."""
        statements = self._statements
        statements.begin(head)
        try:
            try:
                reply = cbor2.dumps(self._results(parse(command[HEAD_BYTES:])))
            except Exception as error:
                if statements.ending is not None:
                    raise statements.ending from None
                if isinstance(error, Refused | _NoRun) or is_host_failure(error):
                    raise
                raise Refused(f"{type(error).__name__}: {error}") from None
            statements.check()
            return reply
        finally:
            statements.end()

    def _results(self, call: list[Any] | dict[str, Any]) -> list[object]:
        if isinstance(call, list):
            return [self._statements.execute(*each).packed() for each in call]
        if type(self).run is SqliteMachine.run:
            raise _NoRun("the command is for a subclass with `run`: start this replica with that class")
        return [self.run(self._statements.execute, call["run"])]

    def _undo(self) -> None:
        """Take back the running command."""
        db = self._file.db
        if db.in_transaction:
            self._failure = "a command could not be undone"
            db.execute("ROLLBACK TO command")
            db.execute("RELEASE command")
            self._failure = ""
        self._redo_if_lost()

    def _redo_if_lost(self) -> None:
        """Apply the kept writes again if SQLite has ended the transaction, as it does for INSERT OR ROLLBACK."""
        if self._file.db.in_transaction or not self._kept:
            return
        earlier = self._kept
        self._forget_writes()
        self._statements.forget_schema()
        self._failure = "answered writes were rolled back, and could not be applied again. A restart recovers them"
        try:
            for command in earlier:
                head = Head.of(command)
                assert head is not None
                self._apply(head, command)
        except Exception as error:
            self._failure = f"an answered write was rolled back, and fails now: {error}. A restart recovers it"
            raise MachineError(self._failure) from error
        self._failure, self.asks_for_commit = "", True  # or the next such statement would repeat them all once more

    # -- snapshots

    def save(self) -> Iterable[bytes]:
        return self.frozen_view()

    def frozen_view(self) -> Iterable[bytes]:
        self._check_whole()
        if self._path is not None and "_file" not in vars(self):  # for `save_state`
            return foreign_view(self._path)
        return copied_view(self._file.db, self._file.path.parent) if self._kept else self._file.wal.view()

    def load(self, chunks: Iterable[bytes]) -> None:
        self._forget_writes()
        self._statements.forget_schema()
        self._file.load(chunks)


class _NoRun(MachineError):
    """Other replicas have applied a command, and the class of this one cannot."""
