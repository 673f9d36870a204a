"""Hands the history on with a snapshot: what the source offers, and which source the fetcher takes.

The *history* is the log entries that a replica retains. The fetcher says in `Room` how much history it accepts, so that
a small disk does not stall among large peers. A fetcher with entries of its own asks only for those that it lacks
(`merger.py`). The source appends that history to the snapshot's parts, as pages (`log/pages.py`).

The source stores none of the pages. It reads the history once to compute their checksum, and builds each page again
when the fetcher asks for it. Either way it reads only one page in each turn, so that commands hardly wait.

Each replica retains its own `limits.log_bytes`. Say that CA's file still sets it to 0, and VA and IR get new disks in
turn. If they took the first offer, CA's short history would spread to all. So every peer answers `Room` with `Retains`,
and the fetcher takes the longest history.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import Final

from epaxos.engine.log import pages
from epaxos.engine.log.log_history import History
from epaxos.engine.log.pages import Mark
from epaxos.engine.snapshot.fetch import POLL_US
from epaxos.engine.snapshot.parts import checksum
from epaxos.engine.snapshot.snapshots import Extent, SnapshotManifest
from epaxos.ids import PeerId
from epaxos.messages import Room, RoomAfter
from epaxos.storage.damage import damaged

CHOICE_US: Final = 5_000_000
"""A fetcher takes a short history only after this time, in which peers with more can connect and answer."""
PATIENCE_US: Final = 15_000_000
"""After this time without progress, a fetcher asks all peers, since the one with the longest history may never make an
offer. It takes any history once peers have answered for this long."""


def first_offered(
    history: History, manifest: SnapshotManifest, room: Room, compact_to: int = 0, located: Mapping[int, int] = {}
) -> tuple[int, int]:
    """Return the checkpoint at which the history for a peer begins, and the value for `Extent.lacks`.

    That checkpoint is the newest one with at least the peer's `log_bytes` between it and the snapshot. No damaged
    or doubted record may follow it, nor one that a repair is about to drop (`Retention.compact_to`). The peer needs
    room for the history, the snapshot and the snapshot that it writes next.

    A peer that keeps its own entries gets all that follow them, unless later ones already fill its `log_bytes`. If it
    has no room for them, it waits: a shorter history would leave a hole, and so cost it its own. `located` is the
    result of `History.locate` for its last checkpoint. Without it, the peer would also get up to 1.6 % of this log.
    """
    sizes = history.sizes_with(located)
    intact_from = max(history.intact_from, compact_to)
    before = {number: size - sizes[manifest.number] for number, size in sizes.items() if number <= manifest.number}
    spare_bytes = room.spare_bytes - 2 * manifest.size_bytes
    fitting = [number for number, size in before.items() if number >= intact_from and size <= spare_bytes]
    enough = [number for number in fitting if before[number] >= room.log_bytes]
    first = max(enough) if enough else min(fitting, default=manifest.number)
    if isinstance(room, RoomAfter) and (joints := [each for each in before if intact_from <= each <= room.checkpoint]):
        first = max(joints + [number for number, size in before.items() if size >= room.log_bytes])
    return first, 0 if sizes[first] >= room.log_bytes else first


def still_lacking(room: Room, lacks: int) -> int:
    """Return `Extent.lacks`, or 0 if the fetcher that has sent `room` has the earlier entries itself."""
    return 0 if isinstance(room, RoomAfter) and lacks <= room.checkpoint else lacks


class Offer:
    """A snapshot with the history before it, for one peer."""

    def __init__(
        self,
        history: History,
        state: SnapshotManifest,
        first: int,
        extent: Extent,
        page_bytes: int,
        located: Mapping[int, int],
    ) -> None:
        """`extent` describes the offered history. Its parts are not counted yet. `located` is as in `first_offered`."""
        self._history = history
        self._page_bytes = page_bytes
        self.state = state
        self.first = first
        sizes = history.sizes_with(located)
        self._sizes = {number: sizes[first] - size_bytes for number, size_bytes in sizes.items()}
        """The size of the history from `first` to each checkpoint."""
        self.lacks = extent.lacks
        self._extent = extent
        self._steps: list[tuple[Mark, int]] = []
        """For each step of the checksum pass: the `Mark` of its first page, and the cursor before that page."""
        self._pass = self._all_steps()
        self._cut: tuple[int, list[bytes]] = (0, [])
        """The page that was cut last, as (number of its first part, its parts)."""
        self._asked: dict[int, None] = {}
        """The parts that the peer waits for."""
        self.manifest: SnapshotManifest | None = None
        """The manifest of the snapshot with its history. None until the first pass has computed the checksum."""

    @property
    def has_work(self) -> bool:
        """True while `advance` has something to do."""
        return self.manifest is None or bool(self._asked)

    def ask(self, number: int) -> None:
        """Record that the peer has asked for this part of the history."""
        self._asked[number] = None

    def advance(self) -> list[tuple[int, bytes]]:
        """Read one page, and return the parts in it that the peer waits for. Raises as `History.read`."""
        if self.manifest is None:
            self._count(next(self._pass, None))
            return []
        first, parts = self._cut
        if (wanted := next(iter(self._asked))) not in range(first, first + len(parts)):
            mark, after = self._steps[bisect_right(self._steps, wanted, key=lambda each: each[0].part) - 1]
            first = mark.part
            parts = self._step(mark, after)[0]
            self._cut = first, parts
        found = [(number, part) for number, part in enumerate(parts, first) if number in self._asked]
        for number, _ in found:
            del self._asked[number]
        return found

    def _all_steps(self) -> Iterator[list[bytes]]:
        mark = Mark(self.first)
        after = self._history.cursor_of(self.first)
        while after is not None:
            self._steps.append((mark, after))
            parts, mark, after = self._step(mark, after)
            yield parts

    def _step(self, at: Mark, after: int) -> tuple[list[bytes], Mark, int | None]:
        """Return the parts of the next pages, and the mark and the cursor after them. The cursor is None at the end."""
        opening = [] if at.part else [pages.empty_page(at)]
        last_scc = self.state.positions[-1].sccs
        batches, end = self._history.read(after, last_scc)
        parts, at = pages.cut(batches, at._replace(part=at.part + len(opening)), self._page_bytes, self._sizes)
        if end >= self.state.positions[-1].cursor:
            last = at._replace(
                checkpoint=self.state.number, size_bytes=max(at.size_bytes, self._sizes[self.state.number])
            )
            return [*opening, *parts, pages.empty_page(last)], at, None
        if end == after:
            raise damaged(f"the applied records after cursor {after} are missing")
        return opening + parts, at, end

    def _count(self, parts: list[bytes] | None) -> None:
        if parts is None:
            self.manifest = self.state.with_history(self._extent)
        for part in parts or ():
            count, size_bytes, summed, *rest = self._extent
            summed ^= checksum(self.state.parts + count, part)
            self._extent = Extent(count + 1, size_bytes + len(part), summed, *rest)


class PeerHistories:
    """Compares the histories of the peers, for a replica that fetches.

    An *answer* is an offer or a `Retains`. In all waits, a gap between two answers counts as `POLL_US` at most.
    Say that IR is frozen or cut off for a minute while it fetches, and that CA's short offer is the first to arrive
    afterwards. If that minute counted, IR would take the offer, although VA has had no chance to make its own.
    """

    def __init__(self) -> None:
        self._answered_us = 0
        """The time of the last answer, or of the beginning of the fetch."""
        self._waited_us = 0
        """The sum of the gaps between answers, as they count."""
        self._in_vain_us = 0
        """The share of `_waited_us` that has passed since the fetch last made progress."""
        self._lacks: dict[PeerId, tuple[int, int]] = {}
        """For each peer: `Extent.lacks` of the history that it would offer, and `_waited_us` when it last said so."""

    def begin(self, now_us: int) -> None:
        """Begin a fetch."""
        self._answered_us = now_us
        self._waited_us = 0
        self._in_vain_us = 0
        self._lacks.clear()

    def on_answer(self, now_us: int, progress_us: int) -> None:
        """Add the time since the previous answer to the waits. The fetch last made progress at `progress_us`.

        Progress at the very time of the last answer is new: a peer sends `Retains` and `Preparing` together.
        """
        passed_us = min(now_us - self._answered_us, POLL_US)
        self._waited_us += passed_us
        self._in_vain_us = 0 if progress_us >= self._answered_us else self._in_vain_us + passed_us
        self._answered_us = now_us

    def on_retains(self, peer: PeerId, lacks: int) -> None:
        """Record a peer's answer to `Room`: the `Extent.lacks` of the history that it would offer."""
        self._lacks[peer] = lacks, self._waited_us

    @property
    def longest(self) -> dict[PeerId, int]:
        """The peers with the longest history among those that still answer, each with its `Extent.lacks`."""
        since_us = self._waited_us - CHOICE_US
        recent = {peer: lacks for peer, (lacks, at_us) in sorted(self._lacks.items()) if at_us >= since_us}
        return {peer: lacks for peer, lacks in recent.items() if lacks == min(recent.values())}

    @property
    def is_early(self) -> bool:
        """True while a peer with a longer history may yet answer."""
        return self._waited_us < CHOICE_US

    @property
    def is_in_vain(self) -> bool:
        """True if peers have answered for `PATIENCE_US`, and the fetch has made no progress."""
        return self._in_vain_us >= PATIENCE_US

    def allows(self, lacks: int) -> bool:
        """True if an offer whose history begins at checkpoint `lacks` may be taken: no peer is known to have more."""
        return not lacks or (not self.is_early and all(lacks <= each for each in self.longest.values()))
