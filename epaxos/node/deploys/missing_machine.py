"""Handles an `open_replica` without a state machine, where the data directory or a voter has one.

The cause is a forgotten argument, or a program that only follows the log. Such a replica runs a plain log: it votes,
and gives entries to consumers. But it writes no snapshot, since an empty snapshot would replace both the
machine's state and the log that built it. It takes no command or `read` either. So the next start with the machine
finds the whole state, and all commands that were logged meanwhile.

A machine with a `machine_name` needs none of this: its directories and its peers refuse a plain log. This module is for
the only two kinds that accept each other: a plain log, and a machine without a name.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END, CUT, ExecutedLog, scc_key
from epaxos.engine.snapshot.snapshots import Snapshots
from epaxos.errors import EpaxosError, StorageError
from epaxos.machines.interface import BatchMachine, PlainLog, StandIn, StateMachine
from epaxos.node.peers.rollback_check import RollbackCheck
from epaxos.storage.damage import scan_keys
from epaxos.storage.identity import MACHINE_PLAIN_LOG, MACHINE_UNNAMED
from epaxos.storage.interface import LiveStore, Mounted

_NO_MACHINE: Final = ("", MACHINE_PLAIN_LOG)
_EFFECT: Final = "It rejects commands and reads, and cannot compact its log. Start it with the machine"
_PLAIN: Final = (
    "the directory is that of a plain log, and the replica runs a state machine. Give the machine a directory of its "
    "own. If it was the machine's until a start without one"
)
_REPLAY: Final = "start once with `ignore_snapshot=True`, which computes the state from the whole log"
_COMPACTED: Final = (
    "the state here is lost, since the log is compacted. Move the directory aside, and keep it. Start on an empty "
    "directory and run `epaxos members replace`, or restore a backup if most voters have run without the machine"
)


async def claim(
    mounted: Mounted, machine: StateMachine | BatchMachine, name: str, *, ignore_snapshot: bool
) -> tuple[Mounted, StateMachine | BatchMachine]:
    """Store the machine's `name` in the volume. Return the volume and the machine to run.

    If a plain log is opened on a volume that holds a machine's state, the stored name stays, and the machine to run is
    a `StandIn`. Otherwise that state would be lost.

    In an older directory the stored name was overwritten in that case, which marked it as a plain log. The
    machine may use such a directory again if its state can still be computed. If not, this raises StorageError.
    """
    store = mounted.store
    stored = mounted.owner.machine
    if type(machine) is PlainLog and (
        _has_saved_state(store) or (stored == MACHINE_UNNAMED and not _was_plain_log(mounted))
    ):
        return mounted, StandIn()
    if (stored, name) == (MACHINE_PLAIN_LOG, MACHINE_UNNAMED):
        is_whole = store.get(CUT) is None
        replays_all = is_whole and (ignore_snapshot or not any(scan_keys(store, scc_key(APPLIED, 1), APPLIED_END)))
        if not (replays_all or _has_saved_state(store)):
            where = mounted.scratch or mounted.owner.replica
            raise StorageError(f"{where}: {_PLAIN}, {_REPLAY if is_whole else _COMPACTED}")
    if name != stored:
        await mounted.peer_records.rename_machine(name)
    return mounted._replace(owner=replace(mounted.owner, machine=name)), machine


def why_missing(machine: StateMachine | BatchMachine, check: RollbackCheck) -> str:
    """Return the warning for a replica that runs without the machine of its cluster, or an empty text."""
    if isinstance(machine, StandIn):
        return f"its cluster has a state machine, and `open_replica` got none. {_EFFECT}"
    if type(machine) is not PlainLog:
        return ""
    voters = check.roster.others()
    names = " ".join(each.name for each in voters if check.machines.get(each.name, "") not in _NO_MACHINE)
    return names and f"there is a state machine at {names}, and `open_replica` got none here. {_EFFECT}"


def _has_saved_state(store: LiveStore) -> bool:
    """True if the newest snapshot holds any state of a machine."""
    with suppress(EpaxosError):  # the state was reset, or a record is damaged: the engine deals with both
        snapshots = Snapshots(store, 0)
        # Chunk 0 is the session table.
        return bool(snapshots.manifests) and any(True for _ in islice(snapshots.load(), 1, None))
    return False


def _was_plain_log(mounted: Mounted) -> bool:
    """True if the unnamed machine of a volume has behaved as a plain log from its first command to its last.

    A program may have written its own machine that acts as a plain log, and saves nothing. But a queue that happens to
    be empty saves nothing either. So every result in the log must be empty too, and the log must end at the snapshot.
    Only an initial member has the whole log to check. If the guess is wrong all the same, `ignore_snapshot` can replay
    that log.
    """
    store = mounted.store
    with suppress(EpaxosError):
        manifest = Snapshots(store, 0).manifest
        if manifest is None or not manifest.commands or mounted.owner.joined or store.get(CUT) is not None:
            return False
        executed = ExecutedLog(store, lambda *_: None, 1)
        has_results = any(any((*notes.checksums, *notes.older_checksums)) for _, notes in executed.records(1))
        # A clean stop may leave barriers after its snapshot. Each barrier is one void command.
        has_only_barriers = all(
            not notes.batch_replies and sum(scc >= first for scc, _ in voids) == sum(map(len, sccs))
            for (first, sccs, voids), notes in executed.records(manifest.positions[-1].sccs + 1)
        )
        return has_only_barriers and not has_results
    return False
