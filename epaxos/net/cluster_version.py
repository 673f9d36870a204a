"""The cluster version: which features all members know, and none can forget.

A release may bring operations, messages or records that earlier ones cannot take. They belong to a cluster version,
which is also the lowest schema of the data from then on. It rises in three steps:

1. `finish_upgrade` is called at one replica, once every member runs a release that knows the version. The replica
   agrees: it writes the version down, and no earlier release can start on its data again.
2. Its peers hear of that, and agree as well.
3. A replica that has heard that all members have agreed writes that down, and uses the features. So no member can meet
   them with a release that does not know them, and no crash makes a replica forget that it may use them. A peer
   that uses a version is proof enough: the last member to agree may have been down ever since.

Before step 1 each replica can go back to the earlier release. New data directories agree to the newest version, so a
new cluster has it from the start.
"""

from __future__ import annotations

from collections.abc import Iterable

from epaxos.net.signal import Signal
from epaxos.storage.identity import FIRST_VERSION, Acquaintances


class ClusterVersion:
    """The cluster version as one replica knows it. Its witness writes down what changes."""

    def __init__(self, peers: Iterable[str], newest: int, acquaintances: Acquaintances) -> None:
        """`newest` is the highest version that this release knows."""
        self.newest = newest
        self._peers = tuple(peers)
        self._acquaintances = acquaintances
        self._known_there: dict[str, int] = {}
        """The highest version that the release of a peer knows, for those that were met in this life."""
        self._wanted = FIRST_VERSION
        self._announced = acquaintances.in_use
        """The highest version that some member is known to use."""
        self.news = Signal()
        """Set when there is something to write down."""
        self.number = self._lowest()
        """The highest version that all members have agreed to: its features may be used."""

    def met(self, peer: str, newest: int) -> None:
        """Take note of a hello. The peer is written down already."""
        self._known_there[peer] = newest
        self.heard()

    def objection(self, peer: str, newest: int) -> str:
        """Return why a peer whose release knows versions up to `newest` is refused, or an empty text."""
        if newest >= self._announced:
            return ""
        return (
            f"{peer} had agreed to cluster version {self._announced}, which its release does not know: it runs on an "
            "old copy of its data, which must not be used"
        )

    def adopt(self, version: int) -> None:
        """Take note that a peer uses this version."""
        self._announced = max(self._announced, version)
        self.heard()

    def heard(self) -> None:
        """Look again at what the members have agreed to."""
        if self._proposed > self._acquaintances.agreed or self._lowest() > self.number:
            self.news.set()

    async def write_down(self) -> None:
        """Agree to what is proposed, and rise to what all have agreed to. Raises StorageError."""
        if self._proposed > self._acquaintances.agreed:
            await self._acquaintances.agree(self._proposed)
        lowest = self._lowest()
        if lowest > self.number:
            await self._acquaintances.use(lowest)
            self.number = lowest

    @property
    def _proposed(self) -> int:
        """The version that this replica has to agree to, unless it has."""
        return min(self.newest, max(self._wanted, *map(self._agreed, self._peers), FIRST_VERSION))

    def finish_upgrade(self) -> str:
        """Have the cluster rise to the newest version. Return what must be done before; empty if it will rise."""
        if self.number == self.newest:
            return ""
        behind = {peer: self._known_there.get(peer) for peer in self._peers if self._agreed(peer) < self.newest}
        old = [peer for peer, known in behind.items() if known is not None and known < self.newest]
        absent = [peer for peer, known in behind.items() if known is None]
        first = " and ".join(f"{do} {' '.join(peers)}" for do, peers in (("upgrade", old), ("start", absent)) if peers)
        if first:
            return f"not every replica has shown that it knows cluster version {self.newest}: {first} first"
        self._wanted = self.newest
        self.heard()
        return ""

    def _lowest(self) -> int:
        theirs = min(map(self._agreed, self._peers), default=self.newest)
        return min(self._acquaintances.agreed, max(theirs, self._announced), self.newest)

    def _agreed(self, peer: str) -> int:
        known = self._acquaintances.known(peer)
        return FIRST_VERSION if known is None else known.agreed
