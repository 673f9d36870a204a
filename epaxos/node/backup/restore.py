"""Restore: turn a backup into the first data directory of a new cluster.

The directory is that of a learner which has pulled all of epoch 0: the backup, a Barrier that ends all sessions, and a
Stop that makes it the only voter. Its first start applies them, so a restore needs no state machine.
`node/membership/restored.py` has the steps after that.

The entries before the snapshot are stored as if they had been fetched with it. For a plain log those are all entries,
and the snapshot is empty.
"""

import math
import os
import re
import secrets
import shutil
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final

from epaxos.command import HEADER, READ, SESSION_OPEN_OP, WHOLE, Batch, Command, Entry, stands_alone
from epaxos.engine.apply.applied_log import LoggedBatch
from epaxos.engine.apply.applier import Applier
from epaxos.engine.epochs.configuration import Configuration, Member, pack_stop
from epaxos.engine.epochs.position import RENUMBER, RESTORE_GAP, CheckpointPosition
from epaxos.engine.epochs.record_keys import Records, restored_key
from epaxos.engine.epochs.segment import Base, LogSegment, Scc
from epaxos.engine.learner.staging import staged_records
from epaxos.engine.log import pages
from epaxos.engine.log.fetched import HISTORY_PARTS
from epaxos.engine.log.offsets import EXACT_CHECKPOINTS
from epaxos.engine.log.pages import Mark
from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.sessions.stamps import END_ALL, SKIPPED, SessionId, Stamp, stamped, stamps_of
from epaxos.engine.snapshot.install import seed_records
from epaxos.engine.snapshot.parts import checksum, chunks_of, single_part
from epaxos.engine.snapshot.snapshots import IS_PLAIN_LOG, Extent, SnapshotManifest, part_key
from epaxos.errors import ConfigError, StorageError
from epaxos.ids import EPOCH, BatchNumber, Frontier, InstanceId, Lane, MemberId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.machines.empty import EmptyMachine
from epaxos.node.backup.code import code_records
from epaxos.node.backup.file import (
    Backup,
    Manifest,
    Progress,
    Source,
    Standing,
    may_end_early,
    megabytes,
    name_of,
    open_backup,
    quiet,
)
from epaxos.node.config import Config
from epaxos.node.peers.hello import fingerprint
from epaxos.packing import (
    count_commands,
    count_engine_entries,
    footprint,
    pack_barrier,
    pack_commands,
    read_mask,
    unpack_commands,
)
from epaxos.runtime import system
from epaxos.storage.directory import RECORDS, raise_version
from epaxos.storage.identity import OLDEST_VERSION, Owner
from epaxos.storage.interface import BatchSeq, LiveStore, Pollable, WriteBatch
from epaxos.storage.memory import MemoryDisk
from epaxos.storage.syncs import make_directory
from epaxos.storage.volume import DirectoryVolume

TOKEN_BASE_MAX: Final = 1 << 52
"""Fencing tokens pass through Lua, whose numbers are exact up to twice this."""
SEGMENT_BYTES: Final = 1 << 20
BACKLOG_BYTES: Final = 1 << 23
SYNC_WITHIN_S: Final = 120.0
NAMED_MAX: Final = 100
"""The most batches that a refusal of a skip names. The next refusal names the further ones."""
_DRAFT: Final = ".restoring"
_ID: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20}){2,3}")
_NEVER_OPENED: Final = SessionId(MemberId(0), 0, 0)
_VOID: Final = stamped((Entry(1, 0, b"", b""),), Stamp(_NEVER_OPENED, 1, 0))


def restore(
    backup: str | Source,
    config: Config | str | Path,
    name: str,
    *,
    data: str | Path,
    skip: Iterable[str] = (),
    force: bool = False,
    token_base: int | None = None,
    progress: Progress | None = None,
) -> dict[str, Any]:
    """Create the directory `data` for the replica `name` of a new cluster, as `epaxos restore` does. It blocks.

    `backup` is a path, or an open binary file or pipe. Return the fields of `epaxos restore FILE --json`. Its
    `cluster_id` goes into the configuration of all replicas. Raises ConfigError and StorageError, and leaves no data
    then.
    """
    config, progress = Config.of(config), progress or quiet
    if config.replica(name).read_replica:
        raise ConfigError(f"{name} is a read replica, and never votes: restore as one of {' '.join(config.voters)}")
    source = Path(backup) if isinstance(backup, str | os.PathLike) else backup
    with _empty(Path(data)) as draft, open_backup(source, progress, spool=Path(data)) as contents:
        manifest = contents.manifest
        secret = fingerprint(config.secret).hex()
        if manifest.secret not in (secret, ""):  # `save_state` stores no command
            raise ConfigError(
                f"{name_of(source)}: taken from the cluster {manifest.cluster!r}, under another secret. Give the "
                "configuration that cluster's `secret`, or its name if it had none: stored commands are hashed with it"
            )
        if ids := [skip] if isinstance(skip, str) else [*skip]:
            _check_scripts(contents, Skipping(contents, ids, config.secret, force=force))
        skipping = Skipping(contents, ids, config.secret, force=force)
        owner = Owner(
            cluster=config.cluster,
            replica=name,
            members=(name,),
            protocol=config.protocol,
            secret=secret,
            machine=manifest.machine,
            joined=True,
            cluster_id=secrets.token_hex(8),
        )
        size_bytes = contents.size_bytes
        with DirectoryVolume(draft).open(owner, map_bytes=config.limits.map_bytes) as mounted:
            free_bytes = min(mounted.store.free_space[:2])
            if free_bytes < (needed_bytes := _needed_bytes(contents)):
                raise StorageError(
                    f"{data}: has room for {free_bytes // 10**6} MB, and needs {needed_bytes // 10**6 + 1} MB. Use a "
                    f"larger disk, or raise {mounted.store.free_space.cap}"
                )
            first = _first(manifest, config, owner, mounted.disk_history.disk, token_base)
            for done_bytes in _write(mounted.store, _records(contents, skipping, first)):
                progress(megabytes("restoring", done_bytes, size_bytes))
        if mounted.store.failure is not None:
            raise mounted.store.failure
        raise_version(draft, manifest.cluster_version)
        found = {"cluster_id": first.cluster_id, "token_base": first.token_base, "skipped": skipping.count}
        return found | {"backup": contents.summary() | {"size_bytes": size_bytes}}


def _needed_bytes(backup: Backup) -> int:
    """Return the room that a restore needs. A history is stored once, and all else is followed by another snapshot."""
    manifest = backup.manifest
    state_bytes = 0 if manifest.history else backup.size_bytes
    if manifest.retained_from is not None and manifest.snapshot is not None:
        state_bytes = manifest.snapshot["size_bytes"] + sum(len(batch.data) for _, batch in backup.batches())
    return backup.size_bytes + max(state_bytes, backup.size_bytes // 8)


def _first(manifest: Manifest, config: Config, owner: Owner, disk: str, token_base: int | None) -> Configuration:
    """Return the first configuration of a restored cluster.

    Its `base` and `token_base` are above every number that the old cluster can have given.
    """
    base = max(time.time_ns() // 1_000, manifest.created_us + 1, manifest.base + 1, manifest.token_base + 1)
    if token_base is not None and not (type(token_base) is int and manifest.token_base < token_base <= TOKEN_BASE_MAX):
        raise ConfigError(
            f"the token base is a number from {manifest.token_base + 1} to {TOKEN_BASE_MAX}, not {token_base!r}: "
            "choose one above every fencing token that was ever given"
        )
    own = config.replica(owner.replica)
    return Configuration(
        epoch=1,
        protocol=config.protocol,
        voters=(Member(MemberId(manifest.next_id), own.name, disk, str(own.peer), str(own.client)),),
        next_id=manifest.next_id + 1,
        cluster_id=owner.cluster_id,
        base=base,
        token_base=token_base or base,
        restored=True,
        first=Lane(0),
    )


def _records(backup: Backup, skipping: Skipping, first: Configuration) -> Iterator[Records]:
    manifest, batches, payloads = backup.manifest, (skipping.of(each) for _, each in backup.logged()), [END_ALL]
    snapshot_manifest, base, marks = manifest.snapshot_manifest, None, list[Mark]()
    if manifest.history:
        snapshot_manifest, marks = yield from _history(backup, skipping, *manifest.history)
        batches.close()
    else:
        skipped = _skipped_for_age(backup, snapshot_manifest.number if snapshot_manifest else 0)
        payloads.append(RENUMBER + skipped.to_bytes(8, "big"))
    if snapshot_manifest is not None and manifest.retained_from is not None:
        marks = yield from _pages(backup.retained(), manifest.retained_from, snapshot_manifest.number)
        snapshot_manifest = snapshot_manifest.with_history(Extent(lacks=manifest.retained_from))
    if snapshot_manifest is not None:
        base = Base(snapshot_manifest.positions[-1].low_watermark, snapshot_manifest.executed, b"")
        for index, part in enumerate(backup.parts()):
            yield {part_key(snapshot_manifest.number, index): part}
    yield seed_records(first._replace(epoch=0), snapshot_manifest, base, marks)
    if manifest.code is not None:
        yield code_records(manifest.code, (batch for _, batch in backup.batches()))
    stop, *barriers = (
        Batch.of(BatchNumber(first.voters[0].id, 0, number), packed, 1, version=OLDEST_VERSION)
        for number, packed in enumerate([pack_stop(first), *map(pack_barrier, payloads)])
    )
    sccs, size_bytes = [], 0
    checksums: Records = {}
    for slot, logged in enumerate(chain(batches, (LoggedBatch(0, 0, each) for each in (*barriers, stop))), 1):
        batch = logged.batch
        if logged.checksum is not None and not skipping.count:  # a skip is meant to change later results
            checksums[restored_key(batch.name)] = logged.checksum.to_bytes(4, "big")
        sccs.append(Scc([InstanceId(EPOCH, slot, 0)], [batch]))
        size_bytes += len(batch.data)
        if size_bytes >= SEGMENT_BYTES or batch is stop:
            yield staged_records(LogSegment(0, sccs), slot) | checksums
            sccs, size_bytes, checksums = [], 0, {}


def _skipped_for_age(backup: Backup, last: int) -> int:
    """Return the numbers of checkpoints that a restore skips after the checkpoint `last`, beyond `RESTORE_GAP`.

    Say that a backup is restored, serves for a day, and is restored again. With a fixed gap, a consumer would take the
    new entries for those of that day, and skip them. So the gap grows with the age of the data. That counts from the
    last command, since a second `recover` of the same directories gives a new backup.

    At first it grows by one a second. That would use up `EXACT_CHECKPOINTS` in 24 days, so it slows as a logarithm: to
    one in 20 seconds after a month, and one in four minutes after a year.
    """
    manifest, snapshot = backup.manifest, backup.manifest.snapshot or {}
    newest_ms = max(chain([snapshot.get("newest_ms", 0)], (batch.time_ms for _, batch in backup.batches())))
    written_us = min(1_000 * newest_ms or manifest.created_us, manifest.created_us)
    age_s, room = max(0, time.time_ns() // 1_000 - written_us) / 1e6, EXACT_CHECKPOINTS - 1 - last - RESTORE_GAP
    return int(age_s if room <= 0 else min(room / 16 * math.log1p(16 * age_s / room), 3 * room // 4))


def _history(
    backup: Backup, skipping: Skipping, first: int, last: int
) -> Generator[Records, None, tuple[SnapshotManifest, list[Mark]]]:
    """Yield the records of a plain log's history and of an empty snapshot after it. Return its manifest and index."""
    number = last + RESTORE_GAP + _skipped_for_age(backup, last)
    newest_ms = 0

    def batches() -> Iterator[LoggedBatch]:
        nonlocal newest_ms
        for _, logged in backup.logged():
            newest_ms = max(newest_ms, logged.batch.time_ms)
            yield skipping.of(logged)

    marks = yield from _pages(batches(), first, number)
    state = single_part(Sessions().save())
    yield {part_key(number, 0): state, IS_PLAIN_LOG: b"\1"}
    position, commands = CheckpointPosition(number, 0, 0, 0, 0, newest_ms), backup.manifest.executed or 0
    empty = SnapshotManifest(1, len(state), 0, commands, Frontier((0,), frozenset()), [position], checksum(0, state))
    return empty.with_history(Extent(lacks=first)), marks


def _pages(batches: Iterable[LoggedBatch], first: int, last: int) -> Generator[Records, None, list[Mark]]:
    """Yield the records of the history between the checkpoint `first` and the snapshot `last`. Return its index."""
    index = pages.Index()
    for count, part in enumerate(pages.whole(batches, first, last, INTERNAL_LIMITS.history_page_bytes)):
        index.add(count, part)
        yield {part_key(last, HISTORY_PARTS + count): part}
    return index.marks


def _write(store: LiveStore, write_batches: Iterator[Records]) -> Iterator[int]:
    """Write records at the pace of the disk. Yield the bytes so far."""
    assert isinstance(store, Pollable)
    done_bytes = 0
    for write_seq, records in enumerate(write_batches, 1):
        puts = tuple((key, value) for key, value in records.items() if value is not None)
        store.write(WriteBatch(puts, (), BatchSeq(write_seq)))
        done_bytes += sum(len(value) for _, value in puts)
        while store.backlog_bytes > BACKLOG_BYTES and store.failure is None:
            if not system.wait_ready(store.fileno(), within_s=SYNC_WITHIN_S):
                raise StorageError(f"the disk took no write for {SYNC_WITHIN_S:g} s: it hangs, or is full")
            store.acknowledge()
            yield done_bytes


@contextmanager
def _empty(data: Path) -> Iterator[Path]:
    """Yield a new directory, whose files move into `data` if the block succeeds. `data` may be a mount point."""
    system.demand("a restore into a data directory", or_macos=True)
    draft = data / _DRAFT
    try:
        make_directory(data)
        _check_empty(data)  # before the lock, which a running replica holds too
        with _locked(data):
            shutil.rmtree(draft, ignore_errors=True)
            try:
                yield draft
                _check_empty(data)
                # No replica starts on records without an identity.
                for each in sorted(draft.iterdir(), key=lambda each: each.name != RECORDS):
                    each.rename(data / each.name)
                    system.sync_directory(data)
            finally:
                shutil.rmtree(draft, ignore_errors=True)
    except BlockingIOError:
        raise StorageError(f"{data}: another restore is writing there. Wait for it") from None
    except OSError as error:
        raise StorageError(f"{data}: cannot be written: {error.strerror}. Name an empty, writable directory") from None


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    fd = system.open_file(directory, os.O_RDONLY)
    try:
        system.lock(fd)
        yield
    finally:
        os.close(fd)


def _check_empty(data: Path) -> None:
    if {each.name for each in data.iterdir()} - {_DRAFT, "lost+found"}:
        raise StorageError(f"{data}: not empty, and a restore overwrites nothing. Move it aside, or name another one")


class Skipping:
    """The commands that a restore omits: those with the given ids, and their retries in a session.

    A skipped command becomes one of a session that never was. So it has no effect, and the other commands keep their
    ids. It keeps its keys, so they keep their offsets too.
    """

    def __init__(self, backup: Backup, ids: Iterable[str], secret: bytes, *, force: bool) -> None:
        """An id is that of `LogEntry`. Without its last number it means the whole batch. Raises ConfigError."""
        self._secret = secret
        self._ids = set(map(_parse, ids))
        self._retried: set[tuple[SessionId, int]] = set()
        self.count = 0
        """The commands that `of` has omitted."""
        # A history says itself which commands are void, so no session decides that again.
        self._bystanders = _Bystanders(backup) if self._ids and not backup.manifest.history else None
        absent = set(self._ids)
        for standing, batch in backup.batches() if absent else ():
            for at in self._named(batch):
                absent -= {batch.name, (*batch.name, at)}
                if standing is Standing.APPLIED and not force:
                    raise ConfigError(
                        f"a replica has applied {_text((*batch.name, at))}, so clients may have seen its effect. "
                        "Restore on that replica's host without --skip, or add --force"
                    )
        if absent:
            raise ConfigError(
                f"the backup has no command {_text(min(absent))} after its snapshot, and one within the snapshot "
                "cannot be skipped. Copy the id from the error that stopped the replicas"
            )

    def _named(self, batch: Batch) -> list[int]:
        if not any(id_[:3] == batch.name for id_ in self._ids):
            return []
        count = count_commands(batch.data, HEADER.size)
        return [at for at in range(count) if batch.name in self._ids or (*batch.name, at) in self._ids]

    def of(self, logged: LoggedBatch) -> LoggedBatch:
        """Return a batch without the skipped commands. Call it for each batch, in order.

        Only later copies are retries. A named batch may hold the retry of an acknowledged write, which has to stay.
        A void command stays as it is, since an earlier restore may have left its keys there.
        """
        batch = logged.batch
        named, retries = set(self._named(batch)).difference(logged.voids), set[int]()
        for at, stamp in enumerate(stamps_of(batch.data) if batch.engine_entries and (named or self._retried) else ()):
            if isinstance(stamp, Stamp) and stamp[:2] in self._retried:
                retries.add(at)
            elif isinstance(stamp, Stamp) and at in named:
                self._retried.add(stamp[:2])
        skipped = named | retries
        self.count += len(skipped)
        if skipped:
            commands = unpack_commands(batch.data, HEADER.size)
            voided = {at: _VOID if at in retries else _skipped(commands[at]) for at in skipped}
            batch = self._with(batch, voided)
        if self._bystanders is not None:
            batch = self._with(batch, self._bystanders.corrections(logged.batch, batch))
        return logged._replace(batch=batch, voids=skipped.union(logged.voids)) if batch is not logged.batch else logged

    def _with(self, batch: Batch, replacements: Mapping[int, Command]) -> Batch:
        """Return a batch in which the commands at some places are replaced."""
        if not replacements:
            return batch
        commands = unpack_commands(batch.data, HEADER.size)
        packed = pack_commands(self._secret, [replacements.get(at, each) for at, each in enumerate(commands)])
        return batch.with_commands(packed, count_engine_entries(packed))


def _check_scripts(backup: Backup, skipping: Skipping) -> None:
    """Raise ConfigError if a batch that `may_end_early` depends on a skip, and keeps a write. It uses up `skipping`.

    An earlier one counts too if an applied batch with a skip repeats one of its numbers in a FIFO session.
    `_Bystanders` runs no script, so it would take those second tries for copies of executed commands.
    """
    changed: set[int] = set()
    has_changed_all = False
    named: dict[BatchNumber, Standing] = {}
    tried: dict[tuple[SessionId, int], tuple[BatchNumber, Standing]] = {}
    for standing, logged in backup.logged():
        batch = logged.batch
        restored = skipping.of(logged)
        if restored is not logged and standing is Standing.APPLIED:
            named.update(tried[number] for number in _fifo_numbers(batch) if number in tried)
        if may_end_early(batch):
            tried |= dict.fromkeys(_fifo_numbers(restored.batch), (batch.name, standing))
        reads, writes, whole_read, whole_write = footprint(batch.data, HEADER.size)
        depends = has_changed_all or (changed if whole_read or whole_write else changed & (reads | writes))
        if (restored is logged and not depends) or stands_alone(batch.packed):
            continue
        changed |= writes
        has_changed_all |= whole_write
        kept = (is_read for at, is_read in enumerate(read_mask(batch.packed)) if at not in restored.voids)
        if may_end_early(batch) and not all(kept):
            named[batch.name] = standing
    if named:
        options = " ".join(f"--skip {_text(name)}" for name in islice(named, NAMED_MAX))
        applied = [*named.values()].count(Standing.APPLIED)
        raise ConfigError(
            f"batches with scripts or copies depend on what is skipped ({len(named)}), so their commands could take "
            f"effect twice or not at all. Restore without --skip, or omit them too: add `{options}`"
            + f". That loses acknowledged writes, since a replica has applied {applied} of them"
            * bool(applied)
        )


def _fifo_numbers(batch: Batch) -> list[tuple[SessionId, int]]:
    stamps = stamps_of(batch.data) if batch.engine_entries and not stands_alone(batch.packed) else ()
    return [(each.session, each.number) for each in stamps if isinstance(each, Stamp) and each.fifo]


class _Bystanders:
    """Keeps a skip from changing whether the other commands of a session take effect.

    Say that number 2 of a FIFO session is skipped. The restored cluster would reject 3, 4 and all later numbers as out
    of order, although they were acknowledged. The same holds if a skipped batch has opened a session, or if a skipped
    command has saved its session from expiry.

    So two session tables judge each batch, one with the skips and one without. Once they disagree about a session, its
    commands leave it: those that took effect lose their stamp, and the others become void. No client misses the stamps,
    since a restore ends all sessions.
    """

    def __init__(self, backup: Backup) -> None:
        self._original = _judge_of(backup)
        self._restored = _judge_of(backup)
        self._dissolved: set[SessionId] = set()

    def corrections(self, original: Batch, restored: Batch) -> dict[int, Command]:
        """Return the commands to replace in `restored`, by their places. Call it for each batch, in order."""
        if not restored.engine_entries:
            return {}
        voids = set(self._original.voids_of(original))
        differing = voids.symmetric_difference(self._restored.voids_of(restored))
        stamps = {
            at: stamp
            for at, stamp in enumerate(stamps_of(restored.data))
            if isinstance(stamp, Stamp) and stamp.session not in (SKIPPED, _NEVER_OPENED)
        }
        self._dissolved.update(stamp.session for at, stamp in stamps.items() if at in differing)
        places = [at for at, stamp in stamps.items() if stamp.session in self._dissolved]
        commands = unpack_commands(restored.data, HEADER.size) if places else []
        return {at: _VOID if at in voids else _without_stamp(commands[at]) for at in places}


def _judge_of(backup: Backup) -> Applier:
    """Return an applier with the sessions of the backup's snapshot, and no state machine."""
    applier = Applier(machine=EmptyMachine(), log=MemoryDisk(), recall=lambda scc, id_: None)
    if backup.manifest.snapshot_manifest is not None:
        applier.sessions.load(next(chunks_of(backup.parts())))
    return applier


def _without_stamp(command: Command) -> Command:
    return tuple(each for each in command if each.op < SESSION_OPEN_OP)


def _skipped(command: Command) -> Command:
    """Return a void command with the keys that this one writes."""
    written = [each for each in command if each.op < SESSION_OPEN_OP and not each.flags & READ]
    keys = tuple(Entry(1, each.flags & WHOLE, each.key, b"") for each in written)
    return stamped(keys, Stamp(SKIPPED, 1, 0)) if keys else _VOID


def _parse(text: str) -> tuple[int, ...]:
    if not _ID.fullmatch(text):
        raise ConfigError(f"{text!r} is no id of a command, such as 2.1.57.0: the error of a stopped replica has it")
    return tuple(map(int, text.split(".")))


def _text(id_: tuple[int, ...]) -> str:
    return ".".join(map(str, id_))
