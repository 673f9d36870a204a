"""Keeps the links between this replica and its peers: dials, accepts, reconnects, and queues messages.

The driver runs `Links.run`, passes accepted connections to `Links.accept`, and calls `Links.send` for each message of a
turn. Received messages and changes of a link's state go to the engine's inbox.

Each replica dials every peer, and sends its messages on the connection that it dialed. So a pair of replicas has two
connections, one for each direction, and no tie has to be broken. No message passes before the handshake and the
rollback check have accepted the peer.

A broken connection is dialed again, with exponential backoff and jitter. Messages that are queued when it breaks, or
that do not fit its queue, are dropped and counted: the protocols retransmit. Pings travel between the messages. A pong
measures the round trip, and a missing pong shows that the peer is gone.

After a reload of the certificates each peer is dialed again, and the old connection serves until the new one has passed
its handshake. Closing it first could cost a quorum, since other replicas may be closing theirs too.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from random import Random
from typing import Final, NamedTuple, TypedDict

import trio

from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.submission import PeerEpoch
from epaxos.ids import PeerId, ReplicaId
from epaxos.messages import Message
from epaxos.net.compression import FRAME_BYTES_MIN, compressed
from epaxos.net.encrypted import underlying, until_outdated
from epaxos.net.endpoint import BROKEN, CLOSED, Carry, carry, reason, remote_address
from epaxos.net.frames import (
    EPOCH,
    IN_USE,
    MEMORY_FULL,
    PING,
    REACHED,
    Control,
    encode_frame,
)
from epaxos.net.inbox import Inbox
from epaxos.node.config import Address
from epaxos.node.observe.health import TOO_FAR
from epaxos.node.observe.logger import Log
from epaxos.node.peers.bootstrap import NOT_YET
from epaxos.node.peers.cluster_version import why_too_old
from epaxos.node.peers.connections import Heartbeat, Inbound, Outbound
from epaxos.node.peers.handshake import Greeting, Refused, greet, read_hello
from epaxos.node.peers.hello import Hello, foreign, version
from epaxos.node.peers.polls import PollFrame, Polls
from epaxos.node.peers.report import Report
from epaxos.node.peers.rollback_check import RollbackCheck
from epaxos.node.peers.roster import Peer
from epaxos.protocols.interface import PeerDown, PeerUp
from epaxos.runtime.clock import now_us
from epaxos.runtime.signal import Signal
from epaxos.runtime.system import tcp_state

FIRST_PAUSE_US: Final = 20_000
"""The first pause before a broken connection is dialed again. Pauses double up to `LinkLimits.reconnect_max_us`."""
MAX_STRANGERS: Final = 64
"""The most inbound connections that may be in their handshake at once. Any more are closed."""
COMPLAIN_EVERY_US: Final = 60_000_000
"""The shortest interval at which the same connection error is logged for the same host."""
MAX_COMPLAINTS: Final = 256
"""The most errors that this rate limit remembers. At this number it forgets them all."""

LINK_ERRORS: Final = (*BROKEN, trio.TooSlowError)
"""The exceptions with which a connection normally ends. Any other is a bug in this program."""

Dial = Callable[[ReplicaId | Address], Awaitable[trio.abc.Stream]]
"""A function that opens a connection to a peer. See `tcp.Network.dial`."""


class LinkLimits(NamedTuple):
    """The bounds of every link."""

    frame_bytes: int
    """The size of the largest frame that is accepted."""
    handshake_us: int
    """The timeout for connecting, and again for the handshake."""
    reconnect_max_us: int
    """The longest pause between two attempts to dial a peer."""
    lookup_us: int = 0
    """The time that `Dial` may take beyond `handshake_us`, to look up a name."""


class PeerStatus(TypedDict):
    """The state of the link to one peer, as the field `peers` of the status shows it."""

    up: bool
    outbound: bool
    inbound: bool
    rtt_us: int | None
    queue_bytes: int
    sent_bytes: int
    copied_bytes: int
    dropped: int


class _Call(NamedTuple):
    """An outbound connection that has passed its handshake."""

    stream: trio.abc.Stream
    greeting: Greeting


class Links:
    """Manages all links of one replica. `run` dials the outbound connections, and `accept` serves the inbound ones."""

    def __init__(
        self,
        *,
        rollback_check: RollbackCheck,
        limits: LinkLimits,
        inbox: Inbox,
        log: Log,
        dial: Dial,
        jitter: Random,
        carry: Carry = carry,
    ) -> None:
        self._rollback_check = rollback_check
        self._roster = roster = rollback_check.roster
        self._limits = limits
        self._inbox = inbox
        self._log = log
        self._dial = dial
        self._jitter = jitter
        self._delays_us = roster.delays_us
        self._carry = carry
        self._peers = roster.peers
        self._called: set[Peer] = set()
        """The peers for which a task runs `_keep_dialing`."""
        self._changed = Signal()
        """Set when there may be more peers to dial."""
        self.report: Callable[[], Report] = lambda: roster.me.report
        """Returns this replica's report."""
        self.reported: Callable[[], None] = lambda: None
        """Called when the report of a peer has changed."""
        self.forwarded: Callable[[Peer, bytes], None] = lambda peer, data: None
        """Called with each frame that a peer has sent by `Peer.send_forwarded`."""
        self.pinged: Callable[[Peer], None] = lambda peer: None
        """Called at each ping from a peer, after the control frames and the report that came with the ping."""
        self.polls = Polls(roster)
        self._strangers = 0
        """The number of inbound connections that are in their handshake."""
        self._memory = False, 0
        """The last arguments of `send_memory`."""
        self._complaints: dict[tuple[str, str], tuple[str, int]] = {}
        """For each event and host: the last logged reason, and its monotonic time in microseconds."""
        rollback_check.version.changed = self._send_version

    def send(self, peers: Iterable[PeerId], message: Message) -> None:
        """Queue one message for the given peers, without waiting.

        It is dropped if a link is down or its queue is full.
        """
        now = now_us() if self._delays_us else 0
        frame = encode_frame(message, True)
        if len(frame) >= FRAME_BYTES_MIN:
            self._send_long(peers, frame, now)
            return
        for id_ in peers:
            self._peers[id_].outbox.put(now, frame)

    def _send_long(self, peers: Iterable[PeerId], frame: bytes, now: int) -> None:
        """Queue a long frame. Distant peers get it compressed: within a region, CPU time is scarcer than bandwidth."""
        shorter = b""
        for id_ in peers:
            peer = self._peers[id_]
            if peer.up and peer.has_zstd and not self._roster.is_near(peer):
                shorter = shorter or compressed(frame)
                peer.outbox.put(now, shorter)
            else:
                peer.outbox.put(now, frame)

    def send_memory(self, is_full: bool, free_bytes: int = 0) -> None:
        """Tell all peers, now and on each new link, whether this replica's memory is full, and how much is free.

        `free_bytes` must be even, since its lowest bit carries `is_full`.
        """
        self._memory = is_full, free_bytes
        token = is_full | free_bytes
        for peer in self._peers.values():
            if peer.up:
                peer.send_control(Control(MEMORY_FULL, token))

    def enter(self, configuration: Configuration) -> None:
        """Announce an epoch that the engine has entered, before any of its messages is sent. Dial its voters."""
        self._roster.enter(configuration)
        self._rollback_check.follow()
        self._changed.set()
        for peer in list(self._peers.values()):
            self._send_epoch(peer)
            self._pass_on_memory(peer)

    def _send_epoch(self, peer: Peer) -> None:
        if peer.up and self._roster.epoch:
            peer.send_control(Control(EPOCH, self._roster.epoch))

    def _controls(self, peer: Peer) -> Sequence[Control | Report]:
        """Return the frames to send ahead of a ping: the rollback check's, and the report if it has changed."""
        controls = self._rollback_check.controls()
        if (report := self.report()) == peer.sent_report:
            return controls
        return (*controls, report)

    def _signs(self) -> list[Control]:
        """Return a frame that shows a peer that this replica is alive, while no ping can be sent."""
        return [each for each in self._rollback_check.controls() if each.kind == REACHED]

    def _send_version(self) -> None:
        """Announce the version in use before any message that needs it. Disconnect releases that do not know it."""
        for peer in self._peers.values():
            if peer.outbound is not None and self._rollback_check.version.refusal_reason(peer.name, peer.newest):
                peer.outbox.close()
                peer.disconnect()
            elif peer.up:
                peer.send_control(Control(IN_USE, self._rollback_check.version.number))
        self.send_memory(*self._memory)

    def status(self) -> dict[str, PeerStatus]:
        """Return the state of the link to each other voter, by its name."""
        return {
            peer.name: PeerStatus(
                up=peer.is_linked,
                outbound=peer.up,
                inbound=peer.inbound is not None,
                rtt_us=peer.rtt_us,
                queue_bytes=peer.outbox.queue_bytes,
                sent_bytes=peer.outbox.taken_bytes,
                copied_bytes=peer.copied_bytes,
                dropped=peer.outbox.dropped,
            )
            for peer in self._roster.others()
        }

    async def run(self) -> None:
        """Keep an outbound connection to every peer in `Roster.wanted`, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for peer in self._roster.wanted():
                    if peer not in self._called:
                        self._called.add(peer)
                        nursery.start_soon(self._keep_dialing, peer)
                await self._changed.wait()

    async def why_not_to_raise(self) -> str:
        """Return why an older directory must not be raised to `OLDEST_VERSION`: all voters that answer are too old."""
        found: list[str] = []

        async def ask(peer: Peer, address: Address) -> None:
            with suppress(*LINK_ERRORS):
                async with await self._dial(self._target(peer, address)) as stream:
                    theirs = await read_hello(stream)
                    if theirs.is_voter and not foreign(self._rollback_check.me, theirs):
                        found.append(why_too_old(theirs))

        with trio.move_on_after((self._limits.lookup_us + self._limits.handshake_us) / 1e6):
            async with trio.open_nursery() as nursery:
                for peer in self._roster.wanted():
                    for address in self._roster.addresses(peer):
                        nursery.start_soon(ask, peer, address)
        return min(found, default="")

    def _target(self, peer: Peer, address: Address) -> ReplicaId | Address:
        file = self._roster.file
        is_listed = peer.name in file.names and file.replica(peer.name).peer == address
        return file.id_of(peer.name) if is_listed else address

    # -------------------------------------------------------------------------------------------------- going out

    async def _keep_dialing(self, peer: Peer) -> None:
        """Dial a peer again and again, with backoff, for as long as the roster wants a link to it."""
        pause_us = FIRST_PAUSE_US
        while peer in self._roster.wanted():
            lasted_us = None
            for address in sorted(self._roster.addresses(peer), key=lambda each: each != peer.reached_at):
                if (lasted_us := await self._call(peer, address)) is not None:
                    break
            self._rollback_check.called(peer.id)
            if lasted_us is not None and lasted_us > pause_us:
                pause_us = FIRST_PAUSE_US
            with trio.move_on_after(pause_us * self._jitter.uniform(0.5, 1) / 1e6) as pause:
                if lasted_us is not None:
                    # The peer does answer, so wait out the whole pause. Otherwise two replicas whose link breaks at
                    # once would wake each other, and dial without a rest.
                    await trio.sleep_forever()
                await peer.seen.wait()
            pause_us = min(2 * pause_us, self._limits.reconnect_max_us) if pause.cancelled_caught else FIRST_PAUSE_US
        self._called.remove(peer)

    async def _call(self, peer: Peer, address: Address) -> int | None:
        """Dial a peer at one address, and send on that connection and its replacements until the link breaks.

        Return how long the link was up, in microseconds, or None if dialing or the handshake failed.
        """
        if (call := await self._open(peer, address)) is None:
            return None
        began_us = now_us()
        async with trio.open_nursery() as nursery:
            while call is not None:
                nursery.start_soon(self._close_after, call.stream, unused := trio.Event())
                call = await self._talk(peer, address, call)
                unused.set()
            nursery.cancel_scope.cancel()
        return now_us() - began_us

    async def _close_after(self, stream: trio.abc.Stream, unused: trio.Event) -> None:
        """Close an outbound connection when cancelled, or once the peer has had the time to accept its replacement."""
        async with stream:
            await unused.wait()
            await trio.sleep(self._limits.handshake_us / 1e6)

    async def _open(self, peer: Peer, address: Address) -> _Call | None:
        """Dial a peer and perform the handshake. If either fails, log the reason and return None."""
        try:
            with trio.fail_after((self._limits.lookup_us + self._limits.handshake_us) / 1e6):
                stream = await self._dial(self._target(peer, address))
        except LINK_ERRORS as error:
            self._complain("peer_unreachable", peer.name, reason(error), address)
            return None
        async with AsyncExitStack() as on_failure:
            await on_failure.enter_async_context(stream)
            greeting = await self._greet(stream, peer.name, peer)
            if greeting is None or self._roster.of_hello(greeting.theirs) is not peer:
                return None
            peer.reached_at = address
            self._rollback_check.called(peer.id)
            await self._rollback_check.introduced()
            on_failure.pop_all()
        return _Call(stream, greeting)

    async def _talk(self, peer: Peer, address: Address, call: _Call) -> _Call | None:
        """Send on an outbound connection until it ends, and return its replacement if it has one.

        The engine gets `PeerUp` before, and `PeerDown` after.
        """
        stream, greeting = call
        replacement: _Call | None = None

        async def replace() -> str:
            nonlocal replacement
            await until_outdated(stream)
            while True:
                if replacement := await self._open(peer, address):
                    return "calling again with the new certificates"
                await trio.sleep(self._limits.reconnect_max_us / 1e6)

        tcp = partial(tcp_state, underlying(stream))
        heartbeat = Heartbeat(peer, self._roster.meters, partial(self._controls, peer), self._signs, tcp)
        link = Outbound(self._inbox, peer, heartbeat, self._roster.meters, tcp)
        peer.up = True
        peer.newest = greeting.theirs.newest
        peer.has_zstd = greeting.theirs.expands_zstd and self._rollback_check.me.expands_zstd
        peer.sent_report = None
        self.send_memory(*self._memory)
        self._send_epoch(peer)
        wire_version = version(self._rollback_check.me, greeting.theirs)
        self._log.event("peer_up", peer.name, wire_version=wire_version)
        self._inbox.put(PeerUp(peer=peer.id))
        why = "its incarnation or its release is outdated"
        try:
            with trio.CancelScope() as peer.outbound:
                self._send_version()
                why = await _first_to_end(partial(self._carry, stream, link, greeting.rest), heartbeat.beat, replace)
        finally:
            peer.outbound = None
            peer.outbox.close()
            peer.up, peer.lost_s = False, trio.current_time()
            peer.rtt_us = None
            self._inbox.put(PeerDown(peer=peer.id))
            self._set_silent(peer, replacement is None)
            self._changed.set()
        self._log.event("peer_down", f"{peer.name}: {why}")
        return replacement

    # -------------------------------------------------------------------------------------------------- coming in

    async def accept(self, stream: trio.abc.Stream) -> None:
        """Perform the handshake on an inbound connection, and serve it until it ends."""
        async with stream:
            if self._strangers >= MAX_STRANGERS:
                self._complain("peer_refused", "strangers", f"{MAX_STRANGERS} connections have not sent their hello")
                return
            self._strangers += 1
            accepted_us = now_us()
            try:
                greeting = await self._greet(stream, remote_address(underlying(stream)), None)
            finally:
                self._strangers -= 1
            if greeting is not None:
                await self._receive(self._roster.of_hello(greeting.theirs), stream, greeting, accepted_us)

    async def _receive(self, peer: Peer, stream: trio.abc.Stream, greeting: Greeting, accepted_us: int) -> None:
        """Receive on an accepted connection until it ends. It replaces any earlier one from the same peer."""
        await self._rollback_check.introduced()
        if peer.inbound is not None:
            peer.inbound.cancel()  # the peer dials again only if its earlier connection is broken or outdated
        peer.seen.set()
        link = Inbound(
            self._inbox,
            peer,
            partial(self._on_control, peer),
            version=self._rollback_check.version,
            accepted_us=accepted_us,
            roster=self._roster,
            frame_bytes=self._limits.frame_bytes,
            delay_us=self._delays_us.get(peer.name, 0),
            tcp=partial(tcp_state, underlying(stream)),
        )
        peer.other_connection = link
        with trio.CancelScope() as scope:
            peer.inbound = scope
            self._changed.set()
            try:
                why = await _first_to_end(partial(self._carry, stream, link, greeting.rest), link.until_silent)
            finally:
                link.close()
                if peer.inbound is scope:
                    peer.inbound, peer.lost_s = None, trio.current_time()
                    self._on_control(peer, Control(MEMORY_FULL, False))  # a replica that is down blocks no write
                    self._on_control(peer, peer.report._replace(draining=(), is_drained=False, lag_us=None))
            if why == CLOSED:
                why = "closed inside a frame" if link.unfinished else ""
            if why:
                self._complain("peer_error", peer.name, why)

    def _on_control(self, peer: Peer, item: Control | Report | PollFrame | bytes) -> None:
        """Handle a report, a forwarded call or reply, a poll's frame, or a control frame from a peer."""
        if isinstance(item, bytes):
            self.forwarded(peer, item)
        elif isinstance(item, PollFrame):
            self.polls.on_frame(peer, item)
        elif isinstance(item, Report):
            peer.report, peer.reported_on = item, peer.inbound
            self._rollback_check.on_report(item)
            self.reported()
        elif item.kind == PING:
            if peer.is_silent:
                self._set_silent(peer, False)
            self.pinged(peer)
        elif item.kind == EPOCH:
            self._on_epoch(peer, item.token)
        elif item.kind == MEMORY_FULL:
            peer.is_memory_full = bool(item.token & 1)
            peer.free_bytes = item.token & ~1
            self._set_silent(peer, False)
        else:
            self._rollback_check.on_control(peer.key, item)

    def _on_epoch(self, peer: Peer, epoch: int) -> None:
        if epoch:
            peer.epoch = max(peer.epoch, epoch)
            self._inbox.put(PeerEpoch(peer.id, peer.epoch))

    def _set_silent(self, peer: Peer, is_silent: bool) -> None:
        peer.is_silent = is_silent
        self._pass_on_memory(peer)

    def _pass_on_memory(self, peer: Peer) -> None:
        """Tell the engine if a peer's memory blocks writes, and how much of it is free. Only voters count.

        Say that a full replica loses power. The outbound connection to it ends after 2 s, and the inbound one only
        after 15 s. So it stops blocking writes when the outbound connection ends. It blocks them again if it still
        pings, as behind a firewall that blocks one direction: writes would reach it through the other voters.
        """
        counts = not peer.is_silent and peer in self._roster.others()
        blocks_writes = counts and peer.is_memory_full
        free_bytes = peer.free_bytes if counts else 0
        if (blocks_writes, free_bytes) != (peer.blocks_writes, peer.counted_free_bytes):
            peer.blocks_writes = blocks_writes
            peer.counted_free_bytes = free_bytes
            advice = f"replica {peer.name} is at its memory limit: delete data, or give it more memory"
            advice += " (`epaxos status` shows what uses it)"
            self._inbox.put(MemoryFull(peer.id, advice if blocks_writes else "", free_bytes=free_bytes))

    # ------------------------------------------------------------------------------------------------------- both

    async def _greet(self, stream: trio.abc.Stream, who: str, expected: Peer | None) -> Greeting | None:
        """Perform the handshake under a timeout. If it fails, log the reason and return None."""
        caller = ""
        """The name of a peer that has dialed this replica, once its hello is accepted."""

        async def judge(theirs: Hello) -> str:
            nonlocal caller
            why_not = await self._judge(expected, theirs)
            if expected is None and not why_not:
                caller = theirs.name
            return why_not

        try:
            with trio.fail_after(self._limits.handshake_us / 1e6):
                look = None if expected is None else partial(self._look, expected)
                greeting = await greet(stream, self._rollback_check.hello(), judge, look=look)
        except Refused as error:
            if not str(error).endswith(NOT_YET):
                self._complain("peer_refused", who, reason(error))
            return None
        except LINK_ERRORS as error:
            # Too long a route shows first at the accepting end, whose handshake takes two round trips.
            if caller and isinstance(error, trio.TooSlowError):
                for peer in self._roster.others():
                    peer.is_too_far |= peer.name == caller
                self._complain("peer_unreachable", caller, TOO_FAR)
            else:
                self._complain("peer_unreachable" if expected is not None else "peer_unknown", who, reason(error))
            return None
        peer = self._roster.of_hello(greeting.theirs)
        if caller:
            peer.is_too_far = False
        peer.meet(greeting.theirs.incarnation)
        self._on_epoch(peer, greeting.theirs.epoch)
        self._changed.set()
        return greeting

    async def _look(self, peer: Peer, theirs: Hello) -> Hello:
        self._changed.set()  # the hello may name voters that were unknown
        await self._rollback_check.look(peer.id, theirs)
        return self._rollback_check.hello()

    async def _judge(self, called: Peer | None, theirs: Hello) -> str:
        """Return why the peer is refused, or an empty text. `called` is the dialed peer, or None if the peer dialed.

        A learner at a voter's address is refused only here, after it has received this replica's hello. That hello
        tells it the voters, of which its file may list none.
        """
        is_learner = not theirs.is_initial_member and theirs.home in ("", self._rollback_check.me.home)
        if called is not None and is_learner and called.disk not in ("", theirs.disk):
            return f"a replica {theirs.name} with another disk has its address now"
        why_not = await self._rollback_check.judge(None if called is None else called.name, theirs)
        self._changed.set()  # as in `_look`
        return why_not

    def _complain(self, event: str, who: str, why: str, address: Address | None = None) -> None:
        """Log a connection error, unless the same one was logged for this host within `COMPLAIN_EVERY_US`."""
        now = now_us()
        host = str(address or "") or who.rpartition(":")[0] or who  # a client's port differs each time
        if len(self._complaints) >= MAX_COMPLAINTS:
            self._complaints.clear()
        said, at_us = self._complaints.get((event, host), ("", 0))
        if said != why or now - at_us >= COMPLAIN_EVERY_US:
            self._complaints[event, host] = (why, now)
            self._log.event(event, f"{who}: {why}")


async def _first_to_end(*tasks: Callable[[], Awaitable[str]]) -> str:
    """Run the tasks of a connection until the first one ends or fails, cancel the others, and return its reason."""
    reasons: list[str] = []

    async def run(task: Callable[[], Awaitable[str]]) -> None:
        try:
            reasons.append(await task())
        except LINK_ERRORS as error:
            reasons.append(reason(error))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(run, task)
    return reasons[0]
