"""Applies a backup to a machine without a cluster, and checks that some release of an object could do so."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import cbor2

from epaxos.command import HEADER
from epaxos.engine.apply.applier import Applier
from epaxos.engine.snapshot.parts import chunks_of
from epaxos.errors import MachineError, Refused
from epaxos.machines.in_force import NO_CODE, NOT_IN_FORCE, InForce
from epaxos.machines.interface import SNAPSHOT_VERSIONS, BatchMachine, StateMachine
from epaxos.machines.object_commands import RELEASE, SWITCH, Header, parse
from epaxos.machines.opaque import OpaqueMachine
from epaxos.machines.revisions import OLDER_SWITCH, Revisions, revisions_in
from epaxos.node.backup.file import Backup
from epaxos.packing import count_commands, without_engine_entries
from epaxos.storage.memory import MemoryDisk


def apply(backup: Backup, machine: BatchMachine) -> Applier:
    """Load the snapshot into a new machine, and apply the batches."""
    applier = Applier(machine=machine, log=MemoryDisk(), recall=lambda scc, id_: None)
    if (snapshot_manifest := backup.manifest.snapshot_manifest) is not None:
        position = snapshot_manifest.positions[-1]
        applier.load(chunks_of(backup.parts()), snapshot_manifest.commands, position, snapshot_manifest.version)
    for _, (_, _, batch, voids, *_) in backup.logged():
        if backup.manifest.history:  # a history marks its void commands: it lacks the openings of old sessions
            kept = [at not in voids for at in range(count_commands(batch.data, HEADER.size))]
            if not any(kept):
                continue
            packed = without_engine_entries(batch.data, kept, HEADER.size)
            batch = batch.with_commands(packed)
        applier.voids_of(batch)  # unlike `execute`, it collects nothing for an applied record
    return applier


def mixed_methods(backup: Backup) -> list[str]:
    """Return the methods of a replicated object whose calls in a backup take effect under two releases.

    No release can restore such a backup. A snapshot between those calls would help, but only a majority is sure to hold
    it.
    """
    machine = _RevisionsOnly()
    if any(SWITCH in batch.data or OLDER_SWITCH in batch.data for _, batch in backup.batches()):
        with suppress(MachineError):  # the data of another kind of machine may have those bytes too
            apply(backup, OpaqueMachine(machine))
    return machine.mixed()


class _RevisionsOnly(StateMachine):
    """Admits calls as `ObjectMachine` does, but runs none, so that it needs no class."""

    loads_snapshot_version = SNAPSHOT_VERSIONS

    def __init__(self) -> None:
        self._in_force = InForce(NO_CODE)
        self._called: dict[str, set[str]] = {}
        """The methods whose calls have taken effect, by their release."""
        self._revisions = Revisions()
        self._used: dict[str, set[str]] = {}
        """The revisions of each method whose older calls have taken effect."""
        self._unmarked: set[str] = set()
        """The methods with calls from before the first switch. Those are of version 1, with any keys."""

    def load(self, chunks: Iterable[bytes]) -> None:
        match cbor2.loads(next(iter(chunks), b"\x80")):
            case [_, _, _, {"revisions": revisions} as extra]:
                self._revisions = Revisions(**revisions)
                self._in_force.load(extra.get("in_force"))

    def apply(self, command: bytes) -> bytes:
        if command.startswith(SWITCH):
            self._in_force.switch(command.removeprefix(SWITCH))
        elif command.startswith(OLDER_SWITCH):
            self._revisions.switch(command)
        else:
            self._admit(*parse(command))
        return b""

    def _admit(self, header: Header | None, calls: list[list[Any]]) -> None:
        marks, version = ({}, 0) if header is None else (header.marks, header.version)
        if self._in_force.last is not None or RELEASE in marks:
            if not self._in_force.is_open or marks.get(RELEASE) != self._in_force.hash:
                raise Refused(NOT_IN_FORCE)
            self._called.setdefault(self._in_force.hash, set()).update(call[0] for call in calls)
            return
        self._revisions.admit(named := revisions_in(marks, version))
        self._unmarked.update(call[0] for call in calls if not named)
        for name, revision in named.items():
            self._used.setdefault(name, set()).add(revision)

    def mixed(self) -> list[str]:
        if len(self._called) > 1:
            return sorted(set().union(*self._called.values()))
        return [
            name
            for name, used in sorted(self._used.items())
            if len(used) > 1 or (name in self._unmarked and not all(each.startswith(("1(", "1+")) for each in used))
        ]
