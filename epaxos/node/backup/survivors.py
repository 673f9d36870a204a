"""The stopped data directories that a recovery reads, and the check that they belong together."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from epaxos.engine.apply.results import value_or
from epaxos.engine.epochs.configuration import Configuration, Member
from epaxos.engine.epochs.history import stored_epochs
from epaxos.engine.snapshot.snapshots import IS_PLAIN_LOG
from epaxos.errors import ConfigError, StorageError
from epaxos.node.backup.combined import CombinedRecords
from epaxos.node.peers.hello import disks_of
from epaxos.protocols.interface import LogView
from epaxos.storage.directory import RECORDS, Identity, looked_at, unusable
from epaxos.storage.file_check import check_file
from epaxos.storage.identity import LOST, MACHINE_PLAIN_LOG, MACHINE_UNNAMED
from epaxos.storage.incarnations import KEY as INCARNATIONS, check_disk_history
from epaxos.storage.wal_store import StoredRecords


class Survivor(NamedTuple):
    """The disk of one stopped replica."""

    name: str
    disk: str
    incarnation: int
    founding: Configuration | None
    """The configuration of epoch 0, or None if the replica joined later."""
    log: LogView
    is_current: bool = True
    """False if the disk may have lost votes. It then counts for no quorum."""

    @property
    def substituted(self) -> dict[bytes, str]:
        """As `CombinedRecords.substituted`."""
        return self.log.substituted if isinstance(self.log, CombinedRecords) else {}

    def is_member(self, member: Member) -> bool:
        """True if this is the disk of `member`."""
        return member.disk == self.disk if member.disk else self.founding is not None and member.name == self.name


@contextmanager
def blaming(name: object) -> Iterator[None]:
    """Name the survivor in an error about its records."""
    try:
        yield
    except StorageError as error:
        why = str(error).replace(LOST, "run `epaxos recover` on the other directories")  # `LOST` would name all of them
        raise StorageError(f"the directory of {name} cannot be read, so leave it out: {why}") from error


@contextmanager
def open_survivors(paths: Sequence[Path]) -> Iterator[tuple[Identity, list[Survivor]]]:
    """Read directories while the block lasts, and keep replicas off them. Raises ConfigError and StorageError."""
    if not paths:
        raise ConfigError("name the data directory of at least one stopped replica")
    if twice := [one for one, other in combinations(paths, 2) if one.resolve() == other.resolve()]:
        raise ConfigError(f"{twice[0]} is named twice: name each directory once")
    with ExitStack() as stack:
        found = sorted((_Directory.open(path, stack) for path in paths), key=lambda each: each.rank)
        for one, other in combinations(found, 2):
            if why := _clash(one, other):
                raise ConfigError(f"{one.path} and {other.path} {why}: leave one of them out")
        if any(each.identity.machine == MACHINE_UNNAMED for each in found):
            for each in found:  # a plain log's snapshot is empty, and would pass for the machine's state
                if each.identity.machine == MACHINE_PLAIN_LOG and value_or(each.log, IS_PLAIN_LOG, b""):
                    raise ConfigError(f"{each.path} has run without the state machine of the others: leave it out")
        identities, survivors = [each.identity for each in found], []
        for path, identity, log, _ in found:
            founding = None if identity.joined else Configuration.founding(identity.protocol, identity.members)
            is_current = not unusable(path) and _is_current(path, identity, log, identities)
            combined = CombinedRecords(log, {each.identity.replica: each.log for each in found if each.log is not log})
            survivors.append(
                Survivor(identity.replica, identity.disk, identity.incarnation, founding, combined, is_current)
            )
        yield max(identities, key=lambda each: (each.agreed, each.machine)), survivors


class _Directory(NamedTuple):
    path: Path
    identity: Identity
    log: StoredRecords
    disks: dict[int | str, str]
    """Member id, or name of an initial member -> its disk, as far as this directory knows it."""

    @classmethod
    def open(cls, path: Path, stack: ExitStack) -> _Directory:
        identity = stack.enter_context(looked_at(path))
        with blaming(identity.replica):
            check_file(path / RECORDS, only_reads=True)
            log = stack.enter_context(closing(StoredRecords(path / RECORDS)))
            configurations = [each.configuration for each in stored_epochs(log)]
        if identity.joined and not identity.home:
            raise ConfigError(f"{path}: its replica never reached a cluster, so it holds no data: leave it out")
        initial_members = {key: seen.disk for key, seen in identity.peers.items() if not key.endswith(seen.disk)}
        if not identity.joined:
            initial_members[identity.replica] = identity.disk
            configurations.insert(0, Configuration.founding(identity.protocol, identity.members))
        disks: dict[int | str, str] = {}
        disks.update(initial_members.items())
        for each in configurations:
            unnamed = (voter for voter in each.voters if not voter.disk)
            disks.update((voter.id, initial_members[voter.name]) for voter in unnamed if voter.name in initial_members)
            disks.update(disks_of(each).items())
        return cls(path, identity, log, disks)

    @property
    def rank(self) -> tuple[str, str, Path]:
        """The key that sorts the survivors, so that the order of the arguments does not matter."""
        return self.identity.replica, self.identity.disk, self.path

    @property
    def met(self) -> set[str]:
        """The disks to which this replica has had a link. An older identity, without `life`, lists no other disks."""
        return {seen.disk for seen in self.identity.peers.values() if not (seen.is_disk_only and self.identity.life)}


def _clash(first: _Directory, second: _Directory) -> str:
    one, other = first.identity, second.identity
    are_initial_members = not one.joined and not other.joined
    if one.secret != other.secret or one.cluster != other.cluster:
        return "belong to different clusters"
    if one.home and other.home and one.home != other.home:
        ids = f"{one.home} and {other.home}"
        return f"belong to different clusters, with the ids {ids}. A restore begins a new one, as do empty directories"
    if one.disk == other.disk or (are_initial_members and one.replica == other.replica):
        return f"are both of the replica {one.replica}"
    if (are_initial_members and (one.members, one.protocol) != (other.members, other.protocol)) or _are_forks(
        first, second
    ):
        return "belong to different clusters of the same name, or one was emptied"
    return ""


def _are_forks(first: _Directory, second: _Directory) -> bool:
    """True if an older cluster was bootstrapped again on empty disks. It then has the same id, but other disks."""
    one, other = first.identity, second.identity
    if one.disk in second.met and other.disk in first.met:
        return False
    if any(second.disks.get(member, disk) != disk for member, disk in first.disks.items()):
        return True
    # A replica that joined has learned the disks of most initial members.
    is_informed = bool(first.disks and second.disks) and (one.joined or other.joined)
    return is_informed and set(first.disks.values()).isdisjoint(second.disks.values())


def _is_current(path: Path, identity: Identity, log: StoredRecords, others: Sequence[Identity]) -> bool:
    """Run the rollback check, against the directory's own identity and what the other survivors saw of it."""
    if not (identity.joined or identity.peers or len(identity.members) == 1):
        return False  # an initial member that has met no peer may have lost its disk
    try:
        disk_history = check_disk_history(
            path, identity.seen, dict(log.framed(INCARNATIONS, INCARNATIONS + b"\0")).get(INCARNATIONS), log.reached
        )
    except StorageError:
        return False
    sightings = [seen for other in others for seen in other.peers.values() if seen.disk == identity.disk]
    if disk_history is None or not identity.life:
        return all(seen.incarnation <= identity.incarnation for seen in sightings)
    return all(disk_history.holds(seen, log.reached) for seen in sightings)
