"""Writes a machine's state as a backup, so that `restore` can start a cluster with it."""

import time
from contextlib import closing
from pathlib import Path
from typing import Any

from epaxos.engine.apply.applier import FrozenState
from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.snapshot.parts import checksum, packed_parts
from epaxos.errors import StorageError
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.interface import StateMachine
from epaxos.machines.spool import Spool
from epaxos.messages import MAX_PART_BYTES
from epaxos.node.backup.file import Draft, Manifest, Progress, encode
from epaxos.storage.identity import NEWEST_VERSION


def save_machine(machine: StateMachine, path: Path, progress: Progress) -> dict[str, Any]:
    """Do the work of `epaxos.save_state`, for a state machine."""
    with closing(Draft(path)) as draft:
        parts = Spool(path.absolute().parent)  # spool the parts: the manifest with their checksum comes first
        try:
            snapshot = _cut(HostedMachine(machine, path.absolute().parent), parts, progress)
        except OSError as error:
            raise StorageError(f"{path}: cannot be written: {error.strerror}. Choose another place") from error
        manifest = Manifest(
            cluster="",
            machine=machine.machine_name,
            secret="",
            created_us=time.time_ns() // 1_000,
            cluster_version=NEWEST_VERSION,
            sources=[],
            epoch=0,
            protocol="",
            voters=[],
            next_id=0,
            base=0,
            token_base=0,
            executed=0,
            snapshot=snapshot,
        )
        for data in encode(manifest, iter(parts), iter(())):
            draft.write(data)
        return draft.finish(progress)


def _cut(machine: HostedMachine, parts: Spool, progress: Progress) -> dict[str, Any]:
    """Append the parts of a snapshot, and return `Manifest.snapshot`."""
    sessions = Sessions()
    sessions.machine_version = machine.version
    machine.switch(machine.version)
    frozen, size_bytes, summed = FrozenState(sessions, machine.freeze()), 0, 0
    for _, part in packed_parts(frozen, MAX_PART_BYTES):
        if part is not None:
            size_bytes, summed = size_bytes + len(part), summed ^ checksum(len(parts), part)
            parts.append(part)
            progress(f"reading: {size_bytes // 10**6} MB")
    return {
        "parts": len(parts),
        "size_bytes": size_bytes,
        "digest": int.from_bytes(frozen.digest()[:8], "big"),
        "commands": 0,
        "checksum": summed,
        "version": machine.snapshot_version,
        "number": 1,
        "newest_ms": 0,
    }
