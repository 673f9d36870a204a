"""The bootstrap: how the initial members of a new cluster agree on its id. `rollback_check.py` applies it.

An empty directory may be new, or the mount point of a volume that is not mounted. So a majority of empty directories
proves nothing. **A cluster begins only once all its voters have met with empty directories and the same file, and each
has stored the cluster's id.** So a cluster that has served is created anew only if every directory was emptied.

There are no links before that, so the hellos carry three steps:

1. A replica that has heard all voters *proposes* an id: a hash of their disk ids. It stores nothing, so its file can
   still be corrected, and any directory can be emptied.
2. Once all voters propose the same id, it *stores* that id and their disks, for good. It does so too if a peer has.
3. It *links* once each voter has shown that id, or once a peer links. A voter that comes back with another disk counts
   too. It joins as a learner, like any voter that has lost its disk.

A cluster of an older release has its name as its id, and could begin with just a majority. Its late sites take the id
and the disks from any voter, and link at once. A directory that stores such an id withdraws its agreement to newer
cluster versions, or it would finish the peers' upgrade.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from epaxos.node.observe.health import BOOTSTRAPPING
from epaxos.node.peers.hello import Hello, foreign
from epaxos.node.peers.roster import Roster
from epaxos.storage.identity import OLDEST_VERSION, PeerRecord, PeerRecords, new_cluster_id

NOT_YET: Final = "the new cluster waits for its other voters"
"""The refusal of a link before step 3. It is not a fault, so it is not logged."""
_IF_OLD: Final = "If the cluster has run before, check the path and the mount of the data"


class Bootstrap:
    """Follows the hellos of the other initial members, and says when this replica may link."""

    def __init__(self, me: Hello, names: Sequence[str], roster: Roster, peer_records: PeerRecords) -> None:
        """`names` are the initial members' names by lane, or empty if this replica has joined."""
        self._me = me
        self._names = names
        self._others = [name for name in names if name != me.name]
        self._roster = roster
        self._peer_records = peer_records
        self._heard: dict[str, Hello] = {}
        """The last hello of each other voter, in the order of their arrival."""
        self._refused: set[str] = set()
        """The voters whose last hello was not acceptable."""
        self._is_storing = False
        """True during step 2. Peers may count on the proposal that is being stored, so it must not change then."""
        is_empty = bool(self._others) and not peer_records.met
        self.cluster_id = "" if is_empty else me.cluster_id or (me.cluster if names else "")
        """The id that this replica had at its start or has stored in step 2, or an empty text."""
        has_linked = any(record.life for record in peer_records.met.values())
        self.is_waiting = bool(self._others) and not has_linked and self.cluster_id != me.cluster
        """True until step 3."""
        self._tell: Callable[[str], None] = lambda text: None

    def follow(self, tell: Callable[[str], None]) -> None:
        """Until step 3, call `tell` with `why_waiting`: now, and whenever that text may have changed."""
        self._tell = tell
        if self.is_waiting:
            tell(self.why_waiting())

    @property
    def unreached(self) -> tuple[str, ...]:
        """The value of `Hello.unreached`."""
        if not self.is_waiting or self.cluster_id:
            return ()
        return tuple(name for name in self._others if not self._is_empty(name))

    @property
    def proposal(self) -> str:
        """The value of `Hello.proposal`."""
        if not self.is_waiting or self.unreached:
            return ""
        if self.cluster_id:
            return self.cluster_id
        hellos = self._heard | {self._me.name: self._me}
        return new_cluster_id(hellos[name].disk for name in self._names)

    @property
    def agreed(self) -> int:
        """The value of `Hello.agreed`. Peers store it, so it must hold even if step 2 withdraws an agreement."""
        is_final = self.cluster_id or not self.is_waiting
        return self._peer_records.agreed if is_final else min(self._peer_records.agreed, OLDEST_VERSION)

    def hear(self, theirs: Hello, *, is_acceptable: bool) -> None:
        """Record a hello, even a refused one, and take step 3 if it is due."""
        if not self.is_waiting or self._is_storing:
            return
        proposal = self.proposal
        if theirs.name in self._others:
            self._heard.pop(theirs.name, None)
            if not foreign(self._me, theirs):
                self._heard[theirs.name] = theirs
            if is_acceptable:
                self._refused.discard(theirs.name)
            else:
                self._refused.add(theirs.name)
        # A learner's id alone proves nothing: it comes from its file. Only a peer with a configuration has begun.
        has_begun = not theirs.is_waiting and theirs.configuration is not None
        if self.cluster_id and (not self._lacking_id() or (has_begun and theirs.home == self.cluster_id)):
            self._begin()
        elif self.proposal != proposal:
            self._redial()
        self._tell(self.why_waiting())

    async def agree(self, theirs: Hello, shown: Mapping[str, PeerRecord]) -> None:
        """Take step 2 if it is due after this acceptable hello, whose table of disks is `shown`.

        Call it only while there is no `cluster_id`. Raises StorageError.
        """
        if theirs.home:
            cluster_id = theirs.home
            disks = {name: record.disk for name, record in shown.items()}
        elif self.proposal and not self._dissenting():
            cluster_id = self.proposal
            disks = {name: each.disk for name, each in self._heard.items()}
        else:
            return
        is_unique = cluster_id != self._me.cluster
        records = {name: PeerRecord(disk, incarnation=1) for name, disk in disks.items()}
        for name, each in self._heard.items():
            if is_unique and each.is_waiting and name in records:
                # A new cluster has no release to go back to. So its version rises even if this voter never links.
                records[name] = records[name].later(agreed=min(each.newest, self._peer_records.agreed))
        self._is_storing = True
        try:
            await self._peer_records.set_cluster_id(cluster_id)
            await self._peer_records.remember(records)  # the id takes effect only with these records
        finally:
            self._is_storing = False
        self.cluster_id = cluster_id
        self.is_waiting = is_unique and theirs.is_waiting and bool(self._lacking_id())
        self._redial()
        self._tell(self.why_waiting())

    def why_waiting(self) -> str:
        """Return what the cluster waits for and how to go on, or an empty text after step 3."""
        if not self.is_waiting:
            return ""
        name = self._me.name
        awaited = self._lacking_id() if self.cluster_id else self.unreached
        if self.cluster_id and (gone := [each for each in awaited if each in self._heard and self._heard[each].home]):
            text = f"{' '.join(gone)} began another cluster. Move the directory of {name} aside: it has never served"
            return f"{BOOTSTRAPPING}. {text}"
        if refused := [each for each in awaited if each in self._refused]:
            return f"{BOOTSTRAPPING}. {name} refuses {' '.join(refused)}: see its events `peer_refused`. {_IF_OLD}"
        if self.cluster_id:
            advice = "Start it, on an empty directory only if its own is lost"
            return f"{BOOTSTRAPPING}. {name} waits for {self._at_addresses(awaited)}. {advice}"
        missing: Sequence[str] = awaited
        if not missing:
            stuck = [each for each in self._heard.values() if each.unreached]
            name, missing = (stuck[-1].name, stuck[-1].unreached) if stuck else (name, self._dissenting())
        if not missing:
            return f"{BOOTSTRAPPING}. They have, and {name} is storing the cluster's id"
        return (
            f"{BOOTSTRAPPING}. {name} has not reached {self._at_addresses(missing)}. To begin without a site, take it "
            f"out of every file, and add it later. {_IF_OLD}"
        )

    def _is_empty(self, name: str) -> bool:
        """True if a voter's last hello showed an empty directory, and the same members and protocol as here."""
        theirs = self._heard.get(name)
        return theirs is not None and name not in self._refused and theirs.is_initial_member and not theirs.home

    def _dissenting(self) -> list[str]:
        """Return the voters that do not propose this replica's id."""
        proposal = self.proposal
        return [name for name, each in self._heard.items() if each.proposal != proposal]

    def _lacking_id(self) -> list[str]:
        """Return the voters whose directories may still be empty."""
        return [name for name in self._others if not self._is_settled(name)]

    def _is_settled(self, name: str) -> bool:
        theirs, known = self._heard.get(name), self._peer_records.known(name)
        if theirs is None or known is None:
            return False
        return theirs.disk != known.disk or theirs.home == self.cluster_id

    def _begin(self) -> None:
        self.is_waiting = False
        self._redial()

    def _redial(self) -> None:
        """End the backoff of every dial, since this replica's hello has changed."""
        for peer in self._roster.others():
            peer.seen.set()

    def _at_addresses(self, names: Sequence[str]) -> str:
        file = self._roster.file
        return ", ".join(f"{name} at {file.replica(name).peer}" if name in file.names else name for name in names)
