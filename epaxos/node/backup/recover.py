"""Recovery: make a backup from the disks of stopped replicas.

1. The survivors run their protocol in memory (`survivor_engines.py`). If a Barrier executes, no acknowledged write is
   lost or reordered.
2. The backup takes the newest intact snapshot, or none if the log is whole. Then it takes every batch that a survivor
   has executed after it. Executed sets are closed under conflicts, so appending one survivor's further batches to
   another's gives a valid order.
3. Without the Barrier, `Protocol.salvage` adds the batches that no survivor could execute.
4. A backup that no release of a replicated object could restore is refused.
5. The backup also takes the history before the snapshot, as far as the survivors have it. A plain log has only that.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from epaxos.command import HEADER, Batch
from epaxos.engine.apply.applied_log import SALVAGED, LoggedBatch
from epaxos.engine.apply.applier import Applier
from epaxos.engine.epochs.configuration import Configuration, stop_of
from epaxos.engine.epochs.non_voter import Position
from epaxos.engine.snapshot.confirmation_records import Comparison
from epaxos.engine.snapshot.parts import chunks_of
from epaxos.engine.snapshot.retention import doubted_before
from epaxos.engine.snapshot.snapshots import IS_PLAIN_LOG, RETAINS_ALL, Condition, SnapshotManifest, Snapshots
from epaxos.errors import StorageError
from epaxos.ids import BatchNumber, Frontier, InstanceId
from epaxos.machines.empty import EmptyMachine
from epaxos.node.backup.code import code_at
from epaxos.node.backup.export import executed_batches
from epaxos.node.backup.file import (
    Backup,
    Draft,
    Manifest,
    Pipe,
    Progress,
    Standing,
    belongs,
    may_end_early,
    open_output,
    quiet,
)
from epaxos.node.backup.histories import Histories
from epaxos.node.backup.playback import mixed_methods
from epaxos.node.backup.survivor_engines import SurvivorCluster, SurvivorEngine
from epaxos.node.backup.survivors import Survivor, blaming, open_survivors
from epaxos.packing import count_commands, read_mask
from epaxos.protocols.interface import Evidence
from epaxos.protocols.registry import spec_of
from epaxos.quorums import quorums
from epaxos.storage.damage import CorruptPart, is_corrupt
from epaxos.storage.identity import MACHINE_KEY_VALUE, OLDEST_VERSION
from epaxos.storage.memory import MemoryDisk


class Doubt(IntEnum):
    """The reason not to trust a snapshot, from the slightest to the gravest."""

    NONE = 0
    DISCARDED = 1
    """`epaxos reset-state` has discarded it, without a known divergence."""
    DISPUTED = 2
    """A voter had another hash, and its snapshot is not among the survivors'."""
    CONTESTED = 3
    """Another survivor has another hash, which is just as credible. Only the operator can choose."""
    OVERRULED = 4
    """The operator has discarded it, and kept a snapshot with another hash."""
    DIVERGED = 5
    """A majority has another hash."""


class Candidate(NamedTuple):
    """One snapshot of one survivor."""

    owner: Survivor
    snapshots: Snapshots
    snapshot_manifest: SnapshotManifest
    doubt: Doubt = Doubt.NONE

    @property
    def comparison(self) -> Comparison:
        """The stored result of comparing the snapshot's hash with the peers' hashes."""
        return self.snapshots.check_of(self.snapshot_manifest).comparison

    @property
    def precedes_other_results(self) -> bool:
        """True if it was fetched after a reset, and the log after it still has the results of the discarded state."""
        return self.snapshots.check_of(self.snapshot_manifest).precedes_other_results

    @property
    def is_discarded(self) -> bool:
        """True if the state of its owner was reset."""
        return self.snapshots.condition is Condition.RESET

    def is_intact(self) -> bool:
        """True if all parts exist, and are those that were written. Raises CorruptPart."""
        parts = (
            self.snapshots.part(self.snapshot_manifest.number, index) for index in range(self.snapshot_manifest.parts)
        )
        return None not in parts and self.snapshots.is_intact(self.snapshot_manifest)


def ranked(survivors: Sequence[Survivor], last: Configuration) -> list[Candidate]:
    """Return all snapshots, by rising doubt and then the newest first. `last` is the last configuration.

    The survivors' hashes are compared with each other, and with the verdicts that their peers gave earlier. A wrong
    state stays wrong, so a snapshot inherits the doubt of the previous snapshot on its disk, unless a majority has its
    hash.
    """
    held = []
    for survivor in survivors:
        with blaming(survivor.name):
            snapshots = Snapshots(survivor.log, 1)
        held.append([Candidate(survivor, snapshots, snapshot_manifest) for snapshot_manifest in snapshots.manifests])
    everything = [each for own in held for each in own]
    found = [each for own in held for each in _judged(own, everything, last)]
    return sorted(found, key=lambda each: (each.doubt, -each.snapshot_manifest.number))


def _judged(own: Sequence[Candidate], everything: Sequence[Candidate], last: Configuration) -> Iterator[Candidate]:
    """Yield the snapshots of one survivor with their doubts, the oldest first."""
    doubt = Doubt.NONE
    for each in own:
        place = each.snapshot_manifest.number, each.snapshot_manifest.version
        compared = [
            other for other in everything if (other.snapshot_manifest.number, other.snapshot_manifest.version) == place
        ]
        agreed = _agreed(compared, last)
        if agreed == {each.snapshot_manifest.digest}:
            doubt = Doubt.NONE
        elif len(agreed) == 1 or each.comparison is Comparison.DIVERGED:
            doubt = Doubt.DIVERGED
        else:
            doubt = max(doubt, _without_majority(each, compared))
        yield each._replace(doubt=doubt)


def _agreed(compared: Sequence[Candidate], last: Configuration) -> set[int]:
    """Return the hashes that a majority has reported earlier, or holds among the survivors."""
    votes = Counter(each.snapshot_manifest.digest for each in compared if _votes(each, last))
    stored = {each.snapshot_manifest.digest for each in compared if each.comparison is Comparison.AGREED}
    return stored or {digest for digest, count in votes.items() if count >= quorums(last.n).majority}


def _votes(candidate: Candidate, last: Configuration) -> bool:
    """True if the snapshot's hash counts towards a majority: it is a voter's, and no reset has withdrawn it."""
    return candidate.snapshots.condition is Condition.HEALTHY and any(map(candidate.owner.is_member, last.voters))


def _without_majority(own: Candidate, compared: Sequence[Candidate]) -> Doubt:
    """Return the doubt about a snapshot at a checkpoint without an agreed hash. A reset concedes the dispute."""
    rivals = [each for each in compared if each.snapshot_manifest.digest != own.snapshot_manifest.digest]
    claims = [each for each in rivals if each.comparison is not Comparison.DIVERGED]
    if own.is_discarded and not all(each.is_discarded for each in claims):
        return Doubt.OVERRULED
    if any(each.is_discarded == own.is_discarded for each in claims):
        return Doubt.CONTESTED
    if own.comparison is Comparison.DISPUTED and not rivals:
        return Doubt.DISPUTED
    return Doubt.DISCARDED if own.is_discarded else Doubt.NONE


def recover(
    directories: Iterable[str | Path],
    backup: str | Path | Draft | Pipe,
    *,
    force: bool = False,
    progress: Progress | None = None,
) -> dict[str, Any]:
    """Write a backup from the data directories of stopped replicas, as `epaxos recover` does. It blocks.

    The directories are not changed, and their order does not matter. Return the report, with the fields of
    `epaxos recover DIR --json`. A better backup of that name is replaced only with `force`. Raises ConfigError and
    StorageError.
    """
    paths = [Path(directories)] if isinstance(directories, str | Path) else list(map(Path, directories))
    progress = progress or quiet
    draft = backup if isinstance(backup, Draft | Pipe) else open_output(Path(backup), force=force)
    with closing(draft), recovered(paths, progress) as (contents, report):
        for records, data in enumerate(contents.encoded()):
            draft.write(data)
            if records % 256 == 0:
                progress(f"writing: {draft.size_bytes // 10**6} MB")
        return draft.finish(progress) | report


@contextmanager
def recovered(paths: Sequence[Path], progress: Progress) -> Iterator[tuple[Backup, dict[str, Any]]]:
    """Yield the backup that these directories give, and the rest of the report."""
    with open_survivors(paths) as (identity, survivors):
        recovery = Recovery(survivors, progress, hands_on_history=identity.machine != MACHINE_KEY_VALUE)
        origin = {"cluster": identity.cluster, "machine": identity.machine, "secret": identity.secret}
        version = max(identity.agreed, OLDEST_VERSION)
        yield recovery.backup(created_us=time.time_ns() // 1_000, cluster_version=version, **origin), recovery.report()


class Recovery:
    """The combined state of the surviving data directories, from which a cluster is recovered."""

    def __init__(
        self, survivors: Sequence[Survivor], progress: Progress = quiet, *, hands_on_history: bool = False
    ) -> None:
        """Raises StorageError if the survivors hold no usable state, or several that only the operator can rank.

        With `hands_on_history`, the backup of a machine also has the entries before its snapshot. The backup of a
        machine that retains everything always has them.
        """
        self._histories: Histories | None = None
        self._survivors = survivors
        self._is_plain_log = any(_is_marked(each, IS_PLAIN_LOG) for each in survivors)
        self._is_archive = self._is_plain_log or any(_is_marked(each, RETAINS_ALL) for each in survivors)
        self._cluster = SurvivorCluster(survivors, progress)
        if not self._cluster.configuration.voters:
            raise StorageError("these replicas never got any data from their cluster: restore a backup instead")
        self._had_quorum = self._cluster.run()
        self._last = self._cluster.configuration
        self._candidates = ranked(survivors, self._last)
        self._damaged: set[str] = set()
        """The survivors with a snapshot that was passed over, because a part of it is damaged."""
        self._chosen = self._choose(has_whole_log=not self._has_gap(0))
        self._executed: dict[BatchNumber, tuple[SurvivorEngine, int, InstanceId]] = {}
        self._checksums: dict[BatchNumber, int | None] = {}
        """The `LoggedBatch.checksum` of each batch that a trusted survivor has run, or None if two of them differ."""
        self._commands: dict[BatchNumber, int] = {}
        """The number of commands in each batch after the snapshot, also in those that a backup omits."""
        self._applied: set[BatchNumber] = set()
        self._salvaged: dict[BatchNumber, tuple[Standing, Batch]] = {}
        self._missing = 0
        self._has_open_stop = False
        self._can_salvage = True
        progress("merging the logs")
        self._merge()
        if self._chosen is None and self._candidates and self._mixed_methods():  # even a doubtful snapshot is better
            self._chosen = self._choose(has_whole_log=False)
            self._merge()
        if not self._had_quorum:
            self._salvage()
        if methods := self._mixed_methods():
            raise StorageError(
                f"these replicas have calls of two versions of {', '.join(f'`{name}`' for name in methods)} and no "
                "snapshot between them, so no release could restore the result. Add the directory of another voter: "
                "a majority has that snapshot. If none is left, restore a backup"
            )
        number = self._snapshot_manifest.number if self._snapshot_manifest else 0
        if self._is_plain_log:
            self._histories = Histories(survivors, number, progress)
        elif (hands_on_history or self._is_archive) and number:
            self._histories = Histories(sorted(survivors, key=self._doubt_of_results), number, progress)

    def _doubt_of_results(self, survivor: Survivor) -> tuple[Doubt, int, bool]:
        """Rank a survivor as a source of the history. Its results are only as good as the state that gave them."""
        doubt = max((each.doubt for each in self._candidates if each.owner is survivor), default=Doubt.NONE)
        return doubt, doubted_before(survivor.log), self._chosen is None or survivor is not self._chosen.owner

    def _mixed_methods(self) -> list[str]:
        if self._is_plain_log:
            return []
        return mixed_methods(self.backup(cluster="", machine="", secret="", created_us=0, cluster_version=0))

    def _choose(self, *, has_whole_log: bool) -> Candidate | None:
        """Return the snapshot to begin with, or None for the start of the log. Raises StorageError."""
        usable = (
            each
            for each in self._candidates
            if not self._has_gap(each.snapshot_manifest.number) and self._is_intact(each)
        )
        best = next(usable, None)
        if (best is None or best.doubt) and has_whole_log:
            return None
        if best is not None and best.doubt is Doubt.CONTESTED:
            raise StorageError(
                f"the states of {' '.join(self._named(Doubt.CONTESTED))} differ, no majority decides between them, and "
                "the log before them is compacted, or of another release. Add the directory of another voter, or "
                "choose: run `epaxos reset-state --force` on each directory that you distrust, or `--undo` on one that "
                "you trust"
            )
        if best is None or best.doubt > Doubt.CONTESTED:
            raise StorageError(
                f"no sound snapshot reaches the log of {self._logs(0)[-1].survivor.name}: its own has diverged, is "
                "damaged, or was discarded and cannot be verified. Add the directory of another replica, leave this "
                "one out, or restore a backup"
            )
        return best

    def _is_intact(self, candidate: Candidate) -> bool:
        with blaming(candidate.owner.name):
            try:
                return candidate.is_intact()
            except CorruptPart:  # another survivor may have an intact snapshot
                self._damaged.add(candidate.owner.name)
                return False

    def _logs(self, first: int) -> list[SurvivorEngine]:
        """Return the engines that have executed checkpoint `first`, ordered by where their logs after it begin."""
        replicas = (each for each in self._cluster.replicas if each.engine.snapshots.checkpoint >= first)
        return sorted(replicas, key=lambda each: _log_start(each, first))

    def _has_gap(self, first: int) -> bool:
        """True if some part of the log after checkpoint `first` is missing at all survivors."""
        reached = first
        for replica in self._logs(first):
            if _log_start(replica, first)[0] > reached:
                return True
            reached = max(reached, replica.engine.snapshots.checkpoint)
        return False

    def _named(self, *doubts: Doubt) -> list[str]:
        return sorted({each.owner.name for each in self._candidates if each.doubt in doubts})

    @property
    def _snapshot_manifest(self) -> SnapshotManifest | None:
        return None if self._chosen is None else self._chosen.snapshot_manifest

    def _merge(self) -> None:
        self._executed, self._commands, self._applied = {}, {}, set()
        self._checksums = {}
        first = self._snapshot_manifest.number if self._snapshot_manifest else 0
        for replica in self._logs(first):
            (_, after), applied = _log_start(replica, first), replica.engine.applied
            is_trusted = self._trusts_results(replica.survivor, first)
            with blaming(replica.survivor.name):
                for scc, id_, logged in executed_batches(applied, after, applied.last_scc):
                    if logged is None:
                        continue
                    batch, checksum = logged.batch, logged.checksum if is_trusted else None
                    if checksum is not None and self._checksums.setdefault(batch.name, checksum) != checksum:
                        self._checksums[batch.name] = None
                    self._commands[batch.name] = count_commands(batch.data, HEADER.size)
                    if belongs(batch) or self._is_plain_log:
                        self._executed.setdefault(batch.name, (replica, scc, id_))
                        if scc <= replica.applied:
                            self._applied.add(batch.name)

    def _trusts_results(self, survivor: Survivor, first: int) -> bool:
        """True if a restore must get the results that a survivor has logged after the checkpoint `first`."""
        if doubted_before(survivor.log) > first or (self._chosen is not None and self._chosen.doubt):
            return False
        return not any(each.doubt or each.precedes_other_results for each in self._candidates if each.owner is survivor)

    def _salvage(self) -> None:
        present = [each for each in self._cluster.replicas if each.engine.n and each.engine.epoch == self._last.epoch]
        voters = [each for each in present if each.engine.lane is not None]
        if not voters:
            return
        voters.sort(key=lambda each: -sum(each.engine.executor.executed().watermark))
        (protocol, executor), *others = (each.engine.reload_protocol() for each in voters)
        start, executed = _executed(voters), _executed(present)
        if (salvaged := protocol.salvage([other for other, _ in others], start)) is None:
            self._can_salvage = False
            return
        guesses = {each.id: each for each in salvaged}
        executor.resume(start)
        sccs = executor.decide([each[:3] for each in guesses.values()])
        assert not executor.waiting(), f"salvaged batches wait for {executor.missing()}"
        for scc in sccs:
            ends = False
            for _, batch, _, evidence in (guesses[id_] for id_ in scc if id_ not in executed):
                self._missing += evidence is Evidence.MISSING
                if not isinstance(batch, Batch) or batch.name in self._executed:
                    continue
                if stop_of(batch) is not None:
                    self._has_open_stop = True
                    ends |= evidence is Evidence.COMMITTED
                elif belongs(batch):
                    self._commands[batch.name] = count_commands(batch.data, HEADER.size)
                    self._salvaged.setdefault(batch.name, (Standing[evidence.name], batch))
            if ends:
                return

    @property
    def _salvaged_scripts(self) -> int:
        """The batches with writes that a wrong guess of the order may end at another command than before."""
        return sum(may_end_early(batch) and 0 in read_mask(batch.packed) for _, batch in self._salvaged.values())

    @property
    def _is_complete(self) -> bool:
        """True if every commit reached a survivor and takes effect in the backup, and no later epoch can exist."""
        last = self._last
        smallest = min(spec_of(last.protocol).quorums(last.n, last.options).commit, quorums(last.n).majority)
        meets_every_quorum = len(self._cluster.voters) + smallest > last.n
        keeps_all = self._can_salvage and not self._has_open_stop and not self._salvaged_scripts
        return self._had_quorum or (meets_every_quorum and keeps_all)

    @property
    def _is_cut(self) -> bool:
        return self._histories is not None and self._histories.is_cut

    def backup(self, **origin: Any) -> Backup:
        """Return the result. `origin` has the fields of the manifest that the records lack."""
        is_disputed = self._chosen is not None and self._chosen.doubt is Doubt.DISPUTED
        is_complete = self._is_complete and not is_disputed and not (self._is_archive and self._is_cut)
        is_short = is_complete and self._is_archive and self._histories is not None and self._histories.is_short
        origin |= {"complete": is_complete and not is_short, "short_history": is_short, "disputed_state": is_disputed}
        origin["executed"] = (self._snapshot_manifest.commands if self._snapshot_manifest else 0) + sum(
            self._commands.values()
        )
        origin["sources"] = [each.name for each in self._survivors]
        if not self._is_plain_log:
            histories = self._histories
            snapshot_manifest = self._snapshot_manifest
            if histories is not None and snapshot_manifest is not None and histories.first < snapshot_manifest.number:
                origin["retained_from"] = histories.first
            manifest = Manifest.of(self._last, snapshot_manifest, code=self._code(), **origin)
            return Backup(manifest, self._parts, self._batches, retained=histories.batches if histories else tuple)
        assert self._histories is not None
        origin["history"] = [self._histories.first, self._checkpoint]
        manifest = Manifest.of(self._last, None, **origin)
        return Backup(manifest, lambda: iter(()), self._history)

    def _code(self) -> dict[str, Any] | None:
        """Return `Manifest.code`, from the survivor that has applied the most. A refused start has applied nothing."""
        last_applied = (self._executed[name] for name in reversed(self._executed) if name in self._applied)
        first = self._cluster.replicas[0]
        replica, scc, _ = next(last_applied, (first, first.applied, None))
        with blaming(replica.survivor.name):
            return code_at(replica.survivor.log, min(scc, replica.applied))

    def report(self) -> dict[str, Any]:
        """Return the fields that the report has beyond the summary of the backup."""
        return {
            "quorum": self._had_quorum,
            "can_salvage": self._can_salvage,
            "surviving_voters": [each.name for each in self._cluster.voters],
            "outdated": [each.name for each in self._survivors if not each.is_current],
            "diverged": self._named(Doubt.DIVERGED),
            "disputed": self._named(Doubt.DISPUTED, Doubt.CONTESTED),
            "discarded": sorted({each.owner.name for each in self._candidates if each.is_discarded}),
            "snapshot_of": None if self._chosen is None else self._chosen.owner.name,
            "damaged_snapshots": sorted(self._damaged),
            "damaged_history": self._is_cut,
            "archive": self._is_archive,
            "doubted_results": [] if self._histories is None else self._histories.doubted,
            "substituted": [
                {"replica": each.name, "key": key.hex(), "from": source}
                for each in self._survivors
                for key, source in sorted(each.substituted.items())
            ],
            "missing_batches": self._missing,
            "salvaged_scripts": self._salvaged_scripts,
            "open_change": self._has_open_stop,
        }

    def _parts(self) -> Iterator[bytes]:
        if self._chosen is None:
            return
        owner, snapshots, snapshot_manifest, _ = self._chosen
        with blaming(owner.name):
            for index in range(snapshot_manifest.parts):
                if (part := snapshots.part(snapshot_manifest.number, index)) is None:
                    raise StorageError(f"part {index} of its snapshot is missing")
                yield part

    @property
    def _checkpoint(self) -> int:
        return max(each.engine.snapshots.checkpoint for each in self._cluster.replicas)

    def _batches(self) -> Iterator[tuple[Standing, LoggedBatch]]:
        for name, (replica, scc, id_) in self._executed.items():
            batch, checkpoint = (
                replica.engine.applied.payload(scc, id_),
                replica.engine.applied.history.checkpoint_before(scc),
            )
            assert isinstance(batch, Batch)
            standing = Standing.APPLIED if name in self._applied else Standing.DECIDED
            yield standing, LoggedBatch(checkpoint, 0, batch, checksum=self._checksums.get(name))
        yield from ((standing, LoggedBatch(self._checkpoint, 0, batch)) for standing, batch in self._salvaged.values())

    def _history(self) -> Iterator[tuple[Standing, LoggedBatch]]:
        """Yield the batches of a plain log. The snapshot's table of sessions says which later commands are void."""
        assert self._histories is not None
        yield from ((Standing.APPLIED, logged) for logged in self._histories.batches())
        applier = Applier(machine=EmptyMachine(), log=MemoryDisk(), recall=lambda scc, id_: None)
        if self._chosen is not None:
            applier.sessions.load(next(chunks_of(self._parts())))
        for standing, each in self._batches():
            marks = [SALVAGED] if standing >= Standing.COMMITTED else []
            yield standing, each._replace(voids={*applier.voids_of(each.batch), *marks})


def _is_marked(survivor: Survivor, key: bytes) -> bool:
    """True if a survivor has the record `key`. A damaged record counts, since it exists only while the mark is set."""
    return is_corrupt(survivor.log, key) or survivor.log.get(key) is not None


def _log_start(replica: SurvivorEngine, checkpoint: int) -> tuple[int, int]:
    """Return the first checkpoint from `checkpoint` on after which a survivor's log is whole, and its SCC."""
    places = [(0, 0), *((position.number, position.sccs) for position in replica.engine.snapshots.positions)]
    gone = replica.engine.applied.compacted.sccs
    first = next((number, scc) for number, scc in places if scc >= gone)
    if checkpoint <= first[0]:
        return first
    with blaming(replica.survivor.name):
        position = replica.engine.applied.history.position_from(checkpoint)
    assert position is not None, "the survivor has executed that checkpoint"
    return position.number, position.sccs


def _executed(replicas: Sequence[SurvivorEngine]) -> Frontier:
    union = Position(replicas[0].engine.n)
    for each in replicas:
        union.resume(each.engine.executor.executed())
    return union.executed()
