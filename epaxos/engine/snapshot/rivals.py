"""Tries other peers during the fetch of a snapshot, and finds one that would be done much sooner than the source.

All parts of a snapshot come from one source, so a change of source wastes what has arrived. A *rival* therefore gets
its trial (`epochs/sources.py`) while the transfer goes on: it sends parts of its own snapshot, which stay in memory.
If the rival is no faster, or never makes an offer, no time is lost. If it wins, its transfer replaces the source's. No
peer wins twice in one fetch, so the fetch ends.

`SnapshotTransfer` passes in the offers and the parts, and sends the requests.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.epochs.sources import FASTER, Sources
from epaxos.engine.snapshot.fetch import Requests, Transfer
from epaxos.ids import PeerId
from epaxos.messages import Part

TRIAL_BYTES_MAX: Final = 16 << 20
"""A rival is asked for no further part once this much of its snapshot is in memory. So a source that sends over half of
this in a first trial is never left."""
WASTED_SHARE: Final = 1 / 6
"""No further rival is tried once those that lost have sent this share of the snapshot.

Slow rivals send little, so the search goes on past them. Among equal peers, it would otherwise double a short fetch.
The search resumes if the source becomes so slow that one of the losers would now beat it.
"""
MEMORY_US: Final = 300_000_000
"""A rival that has lost is tried again after this time, since its link, or this replica's own, may have recovered.

Each trial costs at least a window of parts. Frequent trials would take much of a narrow link from the source.
"""


class Rival(NamedTuple):
    """A peer on trial."""

    peer: PeerId
    transfer: Transfer
    parts: list[Part]
    """The parts that have arrived."""

    def requests(self, now_us: int) -> Requests:
        """Return the requests that fill the rival's window."""
        has_room = self.transfer.size_bytes < TRIAL_BYTES_MAX
        return [(self.peer, each) for each in self.transfer.requests(now_us)] if has_room else []


class Rivals:
    """The sources of one fetch, and the rival that is on trial."""

    def __init__(self, peers: Peers, trial_us: int) -> None:
        self.sources = Sources(peers, trial_us, MEMORY_US)
        self._used: set[PeerId] = set()
        """The peers that have been the source."""
        self._rival: Rival | None = None
        self._wasted_bytes = 0
        self._losers_rate = 0
        """The most bytes a second with which a rival has lost."""

    def begin(self, source: PeerId, now_us: int) -> None:
        """Record that a transfer from `source` begins."""
        self._used.add(source)
        self._rival = None
        self.sources.begin(source, now_us)

    def is_due(self, source: PeerId, now_us: int) -> bool:
        """Judge the trials that are over. Return True if it is the turn of another rival."""
        is_judged = self.sources.judge(source, now_us)
        if self._rival is None:
            return is_judged
        if self.sources.judge(self._rival.peer, now_us):
            self._wasted_bytes += self._rival.transfer.size_bytes
            self._losers_rate = max(self._losers_rate, self.sources.rate(self._rival.peer, now_us))
            self._rival = None
        return self._rival is None

    def among(self, peers: Iterable[PeerId], source: PeerId, transfer: Transfer, now_us: int) -> PeerId | None:
        """Return the peer that should get a trial now, if any."""
        is_spent = self._wasted_bytes > WASTED_SHARE * transfer.manifest.size_bytes
        has_slowed = _share(transfer) * self._losers_rate > FASTER * self.sources.rate(source, now_us)
        if self._rival is not None or (is_spent and not has_slowed):
            return None
        rival = self.sources.rival(source, (peer for peer in peers if peer not in self._used), now_us, _share(transfer))
        # A trial is in vain if the source is nearly done, or so fast that no rival could beat it within its bound.
        size_bytes = min(transfer.missing_bytes, TRIAL_BYTES_MAX)
        return None if rival is None or self.sources.ends_soon(source, size_bytes, rival) else rival

    def try_out(self, rival: PeerId, offered: Transfer, now_us: int) -> Requests:
        """Begin the trial of a rival, and return the first requests to it."""
        self._rival = Rival(rival, offered, [])
        self.sources.begin(rival, now_us)
        return self._rival.requests(now_us)

    def on_part(self, peer: PeerId, message: Part, now_us: int) -> Rival | None:
        """Keep a part if it belongs to the rival's trial, and then return that rival."""
        rival = self._rival
        if rival is None or rival.peer != peer or not rival.transfer.on_part(message, now_us):
            return None
        rival.parts.append(message)
        self.sources.received(peer, len(message.data))
        return rival

    def has_won(self, rival: PeerId, source: PeerId, transfer: Transfer, now_us: int) -> bool:
        """True if the rival would send its whole snapshot much sooner than the source sends the rest of `transfer`."""
        return self.sources.has_won(rival, source, now_us, _share(transfer))


def _share(transfer: Transfer) -> float:
    return transfer.missing_bytes / max(1, transfer.manifest.size_bytes)
