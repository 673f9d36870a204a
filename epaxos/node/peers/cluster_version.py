"""The cluster version: the feature level that all members support, and below which none can be downgraded.

`RollbackCheck` owns the `ClusterVersion`, and feeds it the peers' hellos and announcements. The driver passes
`ClusterVersion.number` to the engine.

A release may add operations, messages or records that earlier releases cannot read. They belong to a cluster version,
which is also the lowest schema of the data from then on. The version rises in three steps:

1. `finish_upgrade` is called at one replica, once every member runs a release that knows the version. The replica
   *agrees*: it stores the version durably, and no earlier release can start on its data again.
2. Its peers learn of that, and agree as well.
3. A replica that has learned that all members have agreed stores that durably, and *uses* the features. So no member
   can meet them with a release that does not know them, and no crash makes a replica forget that it may use them. A
   peer that uses a version is proof enough: the last member to agree may have been down ever since.

Before step 1 each replica can go back to the earlier release. New data directories agree to the newest version, so a
new cluster has it from the start.

An operator may leave out a minority that is down. The others treat the previous release of such a member as crashed: a
replica disconnects and refuses it once it uses the version, or learns that a peer does. Agreeing is too early for that,
since another member may just have been downgraded. Until its refusal is durable, a replica takes no message.
"""

from collections.abc import Callable, Collection, Mapping

from epaxos.node.peers.hello import Hello
from epaxos.quorums import quorums
from epaxos.runtime.signal import Signal
from epaxos.storage.identity import OLDEST_VERSION, PeerRecords


def why_too_old(theirs: Hello) -> str:
    """Return why a peer cannot share a cluster with this release, or an empty text.

    A voter is judged by the version that it has agreed to. Otherwise a link, even to a new read replica, would finish
    its upgrade. A voter of a cluster that has not begun has no upgrade to finish.
    """
    if theirs.newest < OLDEST_VERSION:
        return (
            f"{theirs.name} runs a release that is too old to share a cluster with this one. Stop all replicas, copy "
            "their directories, and start them with this release"
        )
    if theirs.is_voter and not theirs.is_waiting and theirs.agreed < OLDEST_VERSION:
        return f"the last upgrade is not finished at {theirs.name}: run `epaxos finish-upgrade` with its release first"
    return ""


class ClusterVersion:
    """The cluster version as one replica knows it. `RollbackCheck` calls `write_down` to make changes durable."""

    def __init__(self, peers: Mapping[str, str], me: Hello, peer_records: PeerRecords) -> None:
        """`peers` maps the name of each other voter to its `Hello.key`."""
        self.newest = me.newest
        """The highest version that this release knows."""
        self._peers = peers
        self._peer_records = peer_records
        self._hellos: dict[str, Hello] = {}
        """The last hello of each peer that was met in this incarnation, by `Hello.key`."""
        self._wanted = OLDEST_VERSION
        """The version that `finish_upgrade` has asked for at this replica."""
        self._without: Collection[str] = ()
        """The names of the peers that the operator has left out. Their agreement is not awaited."""
        self.changed: Callable[[], None] = lambda: None
        """Called when `number` or `refusal_reason` has changed, before anything else runs."""
        self.is_rising = False
        """True while a peer uses a version that this replica does not use yet, and some member may not know.

        Inbound connections then hold back all messages, which this replica might pass on to a previous release.
        """
        self.after_rise: list[Callable[[], None]] = []
        """The callbacks of those connections. Each is called once, when `is_rising` has ended."""
        self._announced = max(peer_records.in_use, OLDEST_VERSION)
        """The highest version that some member is known to use."""
        self.must_store = Signal()
        """Set when `write_down` has something to store."""
        self.number = self._lowest()
        """The highest version that all members have agreed to: its features may be used."""

    @property
    def agreed(self) -> int:
        """The version that this replica has agreed to. No release that lacks it can start on the replica's data."""
        return self._peer_records.agreed

    @property
    def is_below_oldest(self) -> bool:
        """True until `raise_to_oldest` has run on an older directory. The engine must run no turn until then."""
        return self._peer_records.in_use < OLDEST_VERSION

    async def raise_to_oldest(self) -> None:
        """Durably use `OLDEST_VERSION`. No agreement is needed, since older peers are refused. Raises StorageError."""
        await self._peer_records.agree(max(self.agreed, OLDEST_VERSION))
        await self._peer_records.use(OLDEST_VERSION)
        self.number = self._lowest()
        self.on_agreement()

    def follow(self, peers: Mapping[str, str]) -> None:
        """Set the other voters, as a map from name to `Hello.key`.

        A learner's agreement neither spreads nor is needed, so adding a learner never ends the option to downgrade.
        """
        self._peers = peers
        self.on_agreement()

    def met(self, theirs: Hello) -> None:
        """Record the hello of a peer that is already stored, which names the versions that its release knows."""
        self._hellos[theirs.key] = theirs
        self.on_agreement()

    def refusal_reason(self, peer: str, newest: int) -> str:
        """Return why a peer whose release knows versions up to `newest` is refused, or an empty text."""
        if newest >= self._announced:
            return ""
        return f"the cluster uses version {self._announced}, which the release of {peer} does not know: upgrade {peer}"

    def adopt(self, version: int) -> None:
        """Record that some member uses `version`. From now on, releases that do not know it are refused."""
        if version > self._announced:
            self._announced = version
            self.changed()
        self.on_agreement()

    def on_agreement(self) -> None:
        """Recompute `is_rising` from the members' agreements, and set `must_store` if there is something to store."""
        everywhere = min([self._peer_records.agreed, *map(self._agreed, self._peers)])
        self.is_rising = self._announced > max(self.number, everywhere)
        while self.after_rise and not self.is_rising:
            self.after_rise.pop(0)()
        if self._proposed > self._peer_records.agreed or self._lowest() > self.number:
            self.must_store.set()

    async def write_down(self) -> None:
        """Durably agree to the proposed version, and use the one that all have agreed to. Raises StorageError."""
        if self._proposed > self._peer_records.agreed:
            await self._peer_records.agree(self._proposed)
        lowest = self._lowest()
        if lowest > self.number:
            await self._peer_records.use(lowest)
            self.number, self._announced = lowest, max(lowest, self._announced)
            self.changed()
        self.on_agreement()

    @property
    def _proposed(self) -> int:
        """The highest version that this release knows and that an operator or a peer has proposed."""
        return min(self.newest, max(self._wanted, self._announced, *map(self._agreed, self._peers)))

    def finish_upgrade(self, without: Collection[str] = ()) -> str:
        """Start raising the cluster to the newest version. Return an empty text, or what the operator must do first."""
        if strangers := sorted(set(without) - set(self._peers)):
            return f"{' '.join(strangers)} cannot be left out: the other members are {' '.join(self._peers) or 'none'}"
        needed = [peer for peer in self._peers if peer not in without]
        if len(needed) + 1 < quorums(len(self._peers) + 1).majority:
            return f"no majority remains without {' '.join(without)}: start more replicas, or see `epaxos recover`"
        if self.number == self.newest:
            return ""
        behind = {peer: self._hellos.get(self._peers[peer]) for peer in needed if self._agreed(peer) < self.newest}
        old = [peer for peer, known in behind.items() if known is not None and known.newest < self.newest]
        absent = [peer for peer, known in behind.items() if known is None]
        first = " and ".join(f"{do} {' '.join(peers)}" for do, peers in (("upgrade", old), ("start", absent)) if peers)
        if first:
            return f"not every replica has shown that it knows cluster version {self.newest}: {first} first"
        self._wanted, self._without = self.newest, frozenset(without)
        self.on_agreement()
        return ""

    def _lowest(self) -> int:
        """Return the highest version that may be used.

        This replica has agreed to it, and either all needed peers have too, or some member already uses it.
        """
        theirs = min((self._agreed(peer) for peer in self._peers if peer not in self._without), default=self.newest)
        return min(self._peer_records.agreed, max(theirs, self._announced), self.newest)

    def _agreed(self, peer: str) -> int:
        known = self._peer_records.known(self._peers[peer])
        return OLDEST_VERSION if known is None else known.agreed
