"""What a replica and its peers know of each other's disks and releases, and the check of each hello against it.

A replica that starts on an older copy of its data learns so from any peer that has seen more of its disk. The order of
a start is therefore:

1. Hear the hello of every peer that is up, before any of them is told of this new life.
2. Say hello. Each peer writes the new life down before it accepts.
3. Take part.

A peer that does not answer is waited for at most `INTRODUCE_US`. It is checked as soon as there is a link to it.

A replica that has met no peer may have lost its disk. A majority of such replicas would found an empty cluster. So it
waits longer in step 1, and becomes a learner if any peer shows that the cluster exists without this disk.

A sole founder has no peer to call, and is a majority by itself. Its cluster may have grown, and then keeps calling it.
So on a disk without records it first listens for those calls (`await_callers`).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from epaxos.errors import StateFetched, StorageError
from epaxos.ids import ReplicaId
from epaxos.net.frames import AGREED, CLOCK, IN_USE, REACHED, Control
from epaxos.peers.cluster_version import ClusterVersion
from epaxos.peers.handshake import Refused
from epaxos.peers.hello import (
    Hello,
    disks_of,
    encode_met,
    encode_seen,
    is_founded,
    other_disk,
    outdated,
    refusal_reason,
)
from epaxos.peers.roster import LEARNERS_MAX, Roster
from epaxos.runtime.clock import wall_us
from epaxos.storage.identity import JOINING_VERSION, DiskHistory, PeerRecord, PeerRecords

INTRODUCE_US: Final = 1_000_000
"""How long a start waits for peers. Too short: a distant peer learns of the life after votes were cast in it. Too long:
a replica whose peer is down serves late."""
FOUNDING_US: Final = 45_000_000
"""The same for a replica that has met no peer. It covers a whole call, whose own timeouts usually end the wait."""
CALL_US: Final = 500_000
"""The time that a sole founder allows for a call to bring its hello, beyond the pause between two calls."""
NOTE_EVERY_US: Final = 10_000_000
"""How often it is written down how far the disks have got. Too short: syncs for nothing. Too long: an old copy that is
younger than this is noticed only by peers that have run since."""
KNOWN_MAX: Final = 3 * LEARNERS_MAX
"""The most disks that are remembered. Beyond it the earliest that neither vote nor are linked are dropped."""


class Joined(StateFetched):
    """An empty directory has become a learner. As after a fetch, a new incarnation has to begin."""


class RollbackCheck:
    """The hellos of one replica, sent and judged. Links call it at each handshake."""

    def __init__(
        self,
        *,
        hello: Hello,
        names: Sequence[str],
        roster: Roster,
        past: DiskHistory,
        reached: Callable[[], int],
        peer_records: PeerRecords,
        has_records: bool = True,
    ) -> None:
        """`names` are the founders' by lane, if this is one. `past`, `reached` and `has_records` are its disk's."""
        self.me = hello
        self.roster = roster
        self.version = ClusterVersion(roster.voter_keys(), hello.newest, peer_records)
        self._reached = reached
        self._names = tuple(names)
        self._past = past
        self._peer_records = peer_records
        self._judging = trio.Lock()
        """A peer is written down before the next hello is judged."""
        self.awaits_callers = len(names) == 1 and not has_records and bool(roster.file.replica(hello.name).peer.port)
        """True for a sole founder without records, until `await_callers` returns. Its engine must not start before."""
        self._may_found = trio.Event()
        peers = [peer.id for peer in roster.wanted()]
        self._heard = _Muster(peers, FOUNDING_US if self._is_empty else INTRODUCE_US)
        """The peers that said hello when they were called, or cannot be reached."""
        self._introduced = _Muster(peers, INTRODUCE_US)
        """The peers that have answered this replica's hello, or cannot be reached."""
        self._outdated = ""
        self._ended = trio.Event()
        """Set when `_outdated` is."""
        self._joins = ""
        """The id of the cluster that this directory has to join, in place of founding one."""
        self.follow()

    # ---------------------------------------------------------------------------------------------------- the replica

    async def run(self) -> None:
        """Take notes of how far the disks have got. Raises StorageError once a peer proves that the data is old."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_notes)
            await self._ended.wait()
            nursery.cancel_scope.cancel()
        if self._joins:
            await self._peer_records.join(self._joins)
            raise Joined(self._outdated)
        await self._peer_records.give_up(self._outdated)
        raise StorageError(self._outdated)

    def follow(self) -> None:
        """Take note that the voters may have changed."""
        self.version.follow(self.roster.voter_keys())
        if self.roster.epoch:
            self.version.adopt(JOINING_VERSION)

    async def await_callers(self) -> None:
        """Return when the voters of an existing cluster would have called, and none has."""
        pause_us = 1_000 * self.roster.file.limits.reconnect_max_ms
        await trio.sleep(min(pause_us + CALL_US, FOUNDING_US) / 1e6)
        if self._outdated:
            await trio.sleep_forever()  # `run` ends the incarnation
        self.awaits_callers = False
        self._may_found.set()

    async def introduced(self) -> None:
        """Return when the replica may take part: all peers that are up know of its new life."""
        if self.awaits_callers:
            await self._may_found.wait()
        await self._heard.complete()
        for peer in self._heard.missing:
            self._introduced.arrive(peer)
        await self._introduced.complete()
        if self._outdated:
            await trio.sleep_forever()  # `run` ends the replica; until then it must not even serve stale reads

    # -------------------------------------------------------------------------------------------------------- its links

    def hello(self) -> Hello:
        """Return the hello to send now: it says how far all disks have got."""
        own = self._past.seen(self._reached())
        hello = dataclasses.replace(
            self.me,
            life=own.life,
            reached=own.reached,
            seen=encode_seen(self._known()),
            agreed=self._peer_records.agreed,
            checksums=True,
        )
        if self.version.number < JOINING_VERSION and not self.roster.epoch:
            return dataclasses.replace(hello, machine="", address="")
        entered = self.roster.configuration
        return dataclasses.replace(
            hello,
            configuration=None if entered is None else self.roster.identified(entered),
            met=encode_met(seen for key, seen in self._peer_records.met.items() if key not in self._names),
        )

    async def look(self, peer: ReplicaId, theirs: Hello) -> None:
        """Take the hello of a peer that was called, before it gets one. Raises Refused when the own data is old."""
        if not self._refusal_reason(None, theirs) and self.me.home:
            self._hear_of(theirs)
        self._heard.arrive(peer)
        await self._heard.complete()
        if self._outdated:
            raise Refused(self._outdated)

    async def judge(self, expected: str | None, theirs: Hello) -> str:
        """Return why not to talk to `theirs`. When it is empty, the peer is written down, durably."""
        await self._heard.complete()
        async with self._judging:
            if why_not := self._refusal_reason(expected, theirs) or self.version.refusal_reason(
                theirs.name, theirs.newest
            ):
                return why_not
            try:
                await self._write_down(theirs)
            except StorageError as error:
                return (
                    f"{theirs.name} cannot be written down among the peers of {self.me.name}: {error}. "
                    f"See to the disk of {self.me.name}; the link is tried again"
                )
            self._hear_of(theirs)
            self.version.met(theirs.key, theirs.newest)
            return self._outdated

    def called(self, peer: ReplicaId) -> None:
        """Take note that a call of the peer has ended in a link or in none."""
        self._heard.arrive(peer)
        self._introduced.arrive(peer)

    def news(self, theirs: Hello) -> tuple[Control, ...]:
        """Return what a linked peer is told with each ping: the input of its `heard`."""
        if not theirs.life:
            return ()
        return Control(REACHED, self._reached()), Control(AGREED, self._peer_records.agreed), Control(CLOCK, wall_us())

    def heard(self, key: str, news: Control) -> None:
        """Take note of what a linked peer says of itself."""
        if news.kind == REACHED:
            self._peer_records.saw(key, reached=news.token)
        elif news.kind == IN_USE:
            self.version.adopt(news.token)
        else:
            self._peer_records.saw(key, agreed=news.token)
            self.version.heard()

    # --------------------------------------------------------------------------------------------------------- inside

    @property
    def _is_empty(self) -> bool:
        """True for a founder that has neither sent a vote nor acknowledged a command."""
        return self.awaits_callers or (len(self._names) > 1 and not self._peer_records.met)

    def _refusal_reason(self, expected: str | None, theirs: Hello) -> str:
        """Return why not to talk to `theirs`. End this incarnation if the hello proves that it must not vote."""
        mine, known = self.hello(), self._peer_records.known(theirs.key)
        if not self._outdated and self._is_empty and is_founded(mine, theirs, self._past, self._names):
            self._joins = theirs.home
            self._outdated = f"the directory of {mine.name} is empty, and the cluster exists: it restarts as a learner"
        why_not = refusal_reason(mine, theirs, names=self._names, expected=expected, known=known)
        if not (why_not or self._outdated):
            self._outdated = outdated(self._past, self._reached(), theirs, mine.replica if mine.is_founder else None)
            listed = disks_of(theirs.configuration).get(mine.replica, mine.disk)
            if mine.is_founder and listed != mine.disk and theirs.epoch > mine.epoch:
                self._outdated = other_disk(theirs.name, listed)
        if self._outdated:
            self._ended.set()
        return self._outdated or why_not or self.roster.refusal_reason(theirs)

    def _hear_of(self, theirs: Hello) -> None:
        self.roster.hear_of(theirs.configuration)
        self.follow()

    async def _write_down(self, theirs: Hello) -> None:
        """Remember an accepted peer durably, and its cluster if this replica has none yet. Raises StorageError."""
        if not self.me.home:
            await self._peer_records.join(theirs.home)
            self.me = dataclasses.replace(self.me, cluster_id=theirs.home)
        known = self._peer_records.known(theirs.key)
        if known is None and len(self._peer_records.met) >= KNOWN_MAX:
            needed = {peer.disk for peer in self.roster.wanted()}
            met = self._peer_records.met.items()
            self._peer_records.forget(next(key for key, seen in met if "@" in key and seen.disk not in needed))
        seen = theirs.disk_seen if known is None else theirs.disk_seen.later(agreed=known.agreed)
        if seen != known:
            await self._peer_records.remember({theirs.key: seen})

    def _known(self) -> list[PeerRecord | None]:
        """Return how the disks of the founders were seen last, by lane."""
        return [self._peer_records.known(name) for name in self._names]

    async def _keep_notes(self) -> None:
        noted = (self._reached(), dict(self._peer_records.met))
        while True:
            with trio.move_on_after(NOTE_EVERY_US / 1e6):
                await self.version.news.wait()
            async with self._judging:
                found = (self._reached(), dict(self._peer_records.met))
                try:
                    await self.version.write_down()
                    if found != noted:
                        await self._peer_records.remember({})
                        noted = found
                except StorageError:
                    continue  # a disk that takes no more stops the store, which says so


class _Muster:
    """Waits until each peer has arrived once, and at most `patience_us` after the wait has begun."""

    def __init__(self, peers: Iterable[ReplicaId], patience_us: int) -> None:
        self._patience_us = patience_us
        self.missing = set(peers)
        self._complete = trio.Event()
        self._deadline_s = math.inf

    def arrive(self, peer: ReplicaId) -> None:
        """One has arrived."""
        self.missing.discard(peer)
        if not self.missing:
            self._complete.set()

    async def complete(self) -> None:
        """Return when the wait is over."""
        self._deadline_s = min(self._deadline_s, trio.current_time() + self._patience_us / 1e6)
        if self.missing:
            with trio.move_on_at(self._deadline_s):
                await self._complete.wait()
