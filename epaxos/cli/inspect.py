"""`epaxos inspect`: what a data directory holds, and whether it is intact. Its replica must not run. Nothing
is changed."""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.history import builder, stored_epochs
from epaxos.engine.epochs.record_keys import split_key
from epaxos.errors import MachineError, StorageError
from epaxos.ids import PeerId
from epaxos.machines.empty import EmptyMachine
from epaxos.node.backup.survivors import Survivor
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.peers.hello import disks_of
from epaxos.protocols.interface import LogView, Now
from epaxos.protocols.registry import spec_of
from epaxos.runtime.terminal.columns import Column, render
from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED, Console
from epaxos.storage.damage import SpoiledRecord
from epaxos.storage.directory import RECORDS, Identity, looked_at, unusable
from epaxos.storage.file_check import check_file
from epaxos.storage.incarnations import KEY as INCARNATIONS, check_disk_history
from epaxos.storage.prefixes import PREFIXES
from epaxos.storage.records import END_OF_KEYS, unframe
from epaxos.storage.wal_store import StoredRecords

DAMAGE_SHOWN: Final = 20
"""The number of damaged records that are named. The others are counted."""
_STARTS: Final = (
    "The replica can start all the same, since a start reads no damaged record. Its scrub then repairs those that a "
    "checkpoint has not made unnecessary already. Check the disk"
)


class _Contents:
    """The records of one directory, counted."""

    def __init__(self, identity: Identity, log: LogView) -> None:
        epochs = [Configuration.founding(identity.protocol, identity.members)]
        with suppress(StorageError):  # `read` or `dry_run` reports it
            epochs += [each.configuration for each in stored_epochs(log)]
        self.current = epochs[-1]
        """The last epoch that the replica entered. The identity has only what its first file said."""
        self._view = spec_of(self.current.protocol).view()
        self._kinds = {each.epoch: {**PREFIXES, **spec_of(each.protocol).prefixes} for each in epochs}
        self.counts: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self.last: dict[str, int] = {}
        """The last slot in the current epoch: of each lane, by the name of its replica, or of the one log."""
        self.refusals: list[str] = []
        """What would refuse a start, each with its remedy."""
        self.corrupt: list[bytes] = []
        """The keys of the records that fail their checksums. A repaired one stays until compaction deletes it."""

    @property
    def damage(self) -> list[str]:
        """All that was found: first the refusals, then the records that they do not name."""
        others = (key for key in self.corrupt if not any(repr(key) in each for each in self.refusals))
        return [*self.refusals, *(f"the record {key!r} fails its checksum" for key in others)]

    def check(self, path: Path, identity: Identity, store: StoredRecords) -> None:
        """Note what would refuse a start, whatever the records say."""
        if why := unusable(path):
            self.refusals.append(why)
        try:
            stored = dict(store.framed(INCARNATIONS, INCARNATIONS + b"\0")).get(INCARNATIONS)
            check_disk_history(path / RECORDS, identity.seen, stored, store.reached)
        except StorageError as error:
            self.refusals.append(str(error))

    def read(self, store: StoredRecords) -> None:
        """Read everything through the checksums."""
        try:
            for key, framed in store.framed(b"", END_OF_KEYS):
                self._take(key, framed)
        except StorageError as error:  # the file itself is damaged: no more of it can be read
            self.refusals.append(str(error))

    def _take(self, key: bytes, framed: bytes) -> None:
        epoch, rest = split_key(key)
        kind = self._kinds.get(epoch, {}).get(rest[:1]) or PREFIXES.get(key[:1], f"unknown {key[:1]!r}")
        self.counts[kind] += 1
        self.bytes[kind] += len(key) + len(framed)
        try:
            unframe(key, framed)
        except SpoiledRecord:
            self.corrupt.append(key)
            return
        id_ = self._view.place(rest) if epoch == self.current.epoch else None
        if id_ is not None:
            lane = self.current.names[id_.lane] if self._view.lanes else "log"
            self.last[lane] = max(self.last.get(lane, 0), id_.slot)

    def dry_run(self, identity: Identity, log: LogView) -> None:
        """Read everything as a start does, through the decoders, with a machine that does nothing."""
        limits = LimitsConfig()
        founding = None if identity.joined else Configuration.founding(identity.protocol, identity.members)
        own = Survivor(identity.replica, identity.disk, identity.incarnation, founding, log)
        try:
            engine = Engine(
                me=PeerId(0),
                peer_of=lambda member: PeerId(0 if own.is_member(member) else 1 + member.id),
                founding=founding,
                incarnation=identity.incarnation,
                build=builder(limits.engine(), limits.retry_us, random.Random()),
                machine=EmptyMachine(),
                log=log,
            )
            for _ in engine.replay():
                pass
            engine.turn(Now(0, 0), ())
        except (MachineError, StorageError) as error:
            self.refusals.append(str(error))


def run(path: Path, *, verify: bool, console: Console) -> int:
    """Show the contents. The exit code says whether they are intact, as far as that was checked.

    Raises StorageError if `path` is not a data directory, or is in use.
    """
    with looked_at(path) as identity:
        check_file(path / RECORDS)
        store = StoredRecords(path / RECORDS)
        try:
            contents = _Contents(identity, store)
            contents.check(path, identity, store)
            contents.read(store)
            if (verify or contents.corrupt) and not contents.refusals:
                contents.dry_run(identity, store)
        finally:
            store.close()
    damage = contents.damage
    found = {
        "identity": asdict(identity),
        "cluster_id": identity.home,
        "epoch": contents.current.epoch,
        "protocol": contents.current.protocol,
        "voters": contents.current.names,
        "disks": _disks(contents.current),
        "records": {kind: {"count": n, "bytes": contents.bytes[kind]} for kind, n in sorted(contents.counts.items())},
        "last": contents.last,
        "used_bytes": store.used_bytes,
        "verified": verify,
        "damage": damage,
    }
    console.result(found, "\n".join(_text(identity, contents, store.used_bytes)))
    for each in damage[:DAMAGE_SHOWN]:
        console.warn(each)
    if len(damage) > DAMAGE_SHOWN:
        console.warn(f"and {len(damage) - DAMAGE_SHOWN} more")
    if damage and not contents.refusals:
        console.warn(_STARTS)
    if verify and not damage:
        console.say("sound: a replica can start on it")
    return EXIT_FAILED if damage else EXIT_DONE


def _disks(configuration: Configuration) -> dict[str, str]:
    """Return the disks of the present and past voters that a configuration has stored."""
    names = {each.id: each.name for each in configuration.voters}
    return {names.get(member, f"member {member}"): disk for member, disk in disks_of(configuration).items()}


def _text(identity: Identity, contents: _Contents, used_bytes: int) -> Iterator[str]:
    current = contents.current
    yield f"replica {identity.replica} of cluster {identity.cluster}: {' '.join(current.names)}"
    yield f"cluster_id {identity.home or 'unknown: the replica never reached a cluster'}"
    yield (
        f"protocol {current.protocol}, epoch {current.epoch}, incarnation {identity.incarnation}, "
        f"disk {identity.disk}, schema {identity.schema}, created by {identity.created_by} at {identity.created_at}"
    )
    for peer, met in sorted(identity.peers.items()):
        known = f"knows {peer}" if met.is_disk_only else f"has met {peer} in incarnation {met.incarnation}"
        yield f"{known} on disk {met.disk}"
    shown = {identity.disk, *(met.disk for met in identity.peers.values())}
    yield from (f"knows {name} on disk {disk}" for name, disk in _disks(current).items() if disk not in shown)
    yield ""
    columns = [Column("records", right=False), Column("how many"), Column("bytes")]
    rows = [[kind, str(count), str(contents.bytes[kind])] for kind, count in sorted(contents.counts.items())]
    total = ["all", str(contents.counts.total()), str(contents.bytes.total())]
    yield render(columns, rows, foot=[total])
    yield f"in a file that reaches {used_bytes} bytes far"
    yield f"last slots: {', '.join(f'{lane} {slot}' for lane, slot in contents.last.items()) or 'none'}"
