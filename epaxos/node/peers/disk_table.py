"""The rule that keeps two histories with one cluster id apart. `rollback_check.py` applies it.

`bootstrap.py` derives a new cluster's id from the disks of all its voters. A cluster of an older release has its name
as its id, and could begin with just a majority, so possibly twice. A site that started late may have had two disks.

A bootstrap is identified by its table from member to disk. **Replicas link only if they know no member by different
disks, and each then stores the disks that only the other knew.**

Say that CA and VA have run an older release. While both are down, CA starts without its volume, and IR starts for the
first time. Those two are a majority, and take writes. VA and IR have never met, and only their records of CA show that
their histories differ. A site that copies IR's data without meeting CA must know that as well, so it stores IR's
record.

When two tables disagree:

1. A replica stops if a voter, or a peer in a later epoch, disputes its own disk, unless it disputes the disk of that
   peer too. If it was taking part, it marks its directory, so that no supervisor revives a second cluster. A refused
   start leaves no mark.
2. Any other initial member without records has cast no vote. It forgets its peers, and restarts. A learner forgets
   nothing: it has met a running cluster, and may be the last witness of a disk that holds acknowledged writes.
3. Otherwise the operator chooses a side. The two sides are mirror images, so no message can say which came first.

Hellos carry the table. It can grow while a link lasts, so in epoch 0 reports carry it too.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from epaxos.engine.epochs.configuration import Configuration
from epaxos.ids import MemberId, initial_member_id
from epaxos.node.peers.hello import Hello, disks_of, disks_seen, join_option
from epaxos.node.peers.roster import Roster
from epaxos.storage.identity import PeerRecord, PeerRecords, is_disk

Disks = Mapping[MemberId, str]
"""The disk id of each member, as far as it is known. A hello without a configuration has only a prefix of each id."""

_CHOOSE: Final = (
    "Either side may hold writes that the other lacks, so choose one. Stop all replicas. Move aside each directory "
    "that has or knows the other disk (`epaxos inspect`). Mount and start those of your side, then the rest on empty "
    "ones, and `epaxos members replace` each learner. If that gives no quorum, `epaxos recover` your side"
)


def disks_shown(theirs: Hello) -> Disks:
    """Return the table in a peer's hello."""
    shown = disks_seen(theirs) if theirs.configuration is None else disks_of(theirs.configuration)
    return shown | ({theirs.replica: theirs.disk} if theirs.is_initial_member else {})


def by_member(by_lane: Sequence[str]) -> dict[MemberId, str]:
    """Turn texts by lane into a map by the ids of the initial members. Empty texts are left out."""
    return {initial_member_id(lane): text for lane, text in enumerate(by_lane) if text}


def own_dispute(mine: Hello, theirs: Hello, newest: Configuration | None) -> str:
    """Return why this replica must stop because a peer knows it by another disk, or an empty text.

    Only an initial member that still votes in the `newest` configuration counts, or a peer in a later epoch. So a
    forgotten read replica, or the directory of a site that was replaced, stops no voter.
    """
    disk = (disks_seen(theirs) | disks_of(theirs.configuration)).get(mine.replica, "")
    votes = newest is None or any(each.id == theirs.replica for each in newest.voters)
    counts = (theirs.is_initial_member and votes) or theirs.epoch > (0 if newest is None else newest.epoch)
    if not (counts and mine.is_initial_member) or mine.disk.startswith(disk):
        return ""
    return (
        f"{theirs.name} knows this replica by another disk ({disk[:8]}..., not {mine.disk[:8]}...). {_CHOOSE}. "
        "On your side, first delete each file `unusable` with this text"
    )


class DiskTable:
    """Compares the tables of peers with this replica's table, which its peer records and its roster hold."""

    def __init__(self, roster: Roster, peer_records: PeerRecords, names: Sequence[str]) -> None:
        """`names` are the initial members' names by lane, or empty if this replica has joined."""
        self._roster = roster
        self._peer_records = peer_records
        self._names = names

    def reported(self) -> tuple[str, ...]:
        """Return the value of `Report.disks`."""
        newest = self._roster.newest
        if newest is None or newest.epoch:
            return ()
        return tuple(self._roster.of_member(each).disk for each in newest.voters)

    def peer_dispute(self, theirs: Hello) -> str:
        """Return why a peer is refused because it is itself known by another disk, or an empty text."""
        known = self._peer_records.known(theirs.key)
        if known is None or known.disk == theirs.disk:
            return ""
        text = f"{theirs.name} came with another disk than the one known here"
        if disks_seen(theirs):
            return f"{text} ({theirs.disk[:8]}..., not {known.disk[:8]}...). {_CHOOSE}"
        return (  # that disk has met no peer, so it holds no acknowledged write
            f"{text}: its data was lost or replaced, and a replica that lost its votes must not vote again. Start it "
            f"on the data directory that it had, or on an empty one with {join_option(theirs.machine)}, and run "
            f"`epaxos members replace {theirs.name}`"
        )

    def dispute(self, peer: str, shown: Disks, configuration: Configuration | None) -> str:
        """Return why the table of a peer with that configuration disagrees with this one, or an empty text."""
        roster, names = self._roster, self._initial_members(configuration)
        mine = {member: known.disk for member, name in names.items() if (known := self._peer_records.known(name))}
        mine |= roster.disks_by_member()
        for member, disk in sorted(shown.items()):
            if not mine.get(member, disk).startswith(disk):
                return (
                    f"{names.get(member, f'member {member}')} has disk {mine[member][:8]}... at {roster.me.name}, and "
                    f"{disk[:8]}... at {peer}: empty directories may have founded a second cluster. {_CHOOSE}"
                )
        return ""

    def unrecorded(self, shown: Disks, configuration: Configuration | None) -> dict[str, PeerRecord]:
        """Return records for the initial members that only the peer's table has. Configurations hold the rest."""
        return {
            name: PeerRecord(disk, incarnation=1)
            for member, name in self._initial_members(configuration).items()
            if is_disk(disk := shown.get(member, ""))
            and disk != self._roster.me.disk
            and self._peer_records.known(name) is None
        }

    def _initial_members(self, configuration: Configuration | None) -> dict[MemberId, str]:
        """Return the names of the initial members. A replica that has joined knows them only from epoch 0."""
        if self._names or configuration is None or configuration.epoch:
            return by_member(self._names)
        return by_member(configuration.names)
