"""`Manifest.code`: the release of a program's own machine that has run the writes after a backup's snapshot.

A restore hands it to `engine/apply/releases.py`, so that edited code does not rewrite those writes.
"""

from collections.abc import Iterable
from typing import Any

from epaxos.command import Batch
from epaxos.engine.apply.releases import Records, restored_record, stored_run
from epaxos.ids import MemberId
from epaxos.machines.release import Release
from epaxos.protocols.interface import LogView


def code_at(log: LogView, scc: int) -> dict[str, Any] | None:
    """Return `Manifest.code` for a backup whose last SCC this replica has applied."""
    if (run := stored_run(log, scc)) is None:
        return None
    digests = {} if (release := Release.unpack(run.packed)) is None else release.digests
    return {"hash": run.hash, "machine_version": run.machine_version, "digests": digests}


def code_records(code: dict[str, Any], batches: Iterable[Batch]) -> Records:
    """Return the records by which a restored replica leaves these batches to that code."""
    proposers: dict[MemberId, int] = {}
    for batch in batches:
        origin, incarnation, _ = batch.name
        proposers[origin] = max(incarnation, proposers.get(origin, 0))
    packed = Release(code["hash"], code["digests"]).pack() if code["hash"] else b""
    return restored_record(code["hash"], code["machine_version"], packed, proposers)
