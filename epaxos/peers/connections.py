"""The two connections between a pair of replicas, after the handshake: frames in and out, and pings."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import trio

from epaxos.engine.submission import Clock
from epaxos.errors import ProtocolError
from epaxos.messages import decode
from epaxos.net.endpoint import READ_BYTES, Endpoint
from epaxos.net.frames import (
    CLOCK,
    EPOCH,
    PING,
    PONG,
    REPORT,
    Control,
    Frame,
    FrameReader,
    control,
    encode_control,
    with_checksum,
)
from epaxos.net.inbox import Inbox
from epaxos.net.outbox import Outbox
from epaxos.peers.cluster_version import ClusterVersion
from epaxos.peers.report import Report
from epaxos.peers.roster import Peer, Roster
from epaxos.protocols.interface import Receive, Rtt
from epaxos.runtime.clock import now_us
from epaxos.runtime.signal import Signal

PING_EVERY_US: Final = 500_000
"""The pause between a pong and the next ping. Never shorten it: peers bound the age of a clock reading by it."""
SILENCE_US: Final = 15_000_000
"""A link on which the other end owes something for so long is taken for broken."""
QUIET_MIN_US: Final = 2_000_000
QUIET_ROUND_TRIPS: Final = 8
"""A peer that sends nothing at all gets only `PING_EVERY_US` and this many round trips, or `QUIET_MIN_US`."""
RTTS_KEPT: Final = 8
"""The longest of the last so many measurements counts."""
STEP_US: Final = 250_000
"""Silence is counted in steps. One that took longer counts as one: then this process has stood still, not the other."""
LISTEN_STEP_US: Final = 1_000_000
"""The same for a link that a peer made."""
CHUNK_BYTES: Final = 1 << 18
"""About the most that is joined into one write."""
_CONTROL_BYTES: Final = 64
_PONG_QUEUE_BYTES: Final = 1024
_HALF_TICK_US: Final = 500
"""The system wakes a task at whole milliseconds, so a delayed frame leaves at the one nearest to when it is due."""


class Outbound(Endpoint):
    """The link that this replica made: messages go out, answers to pings come back."""

    def __init__(self, inbox: Inbox, peer: Peer, heartbeat: Heartbeat) -> None:
        self._inbox = inbox
        self._peer = peer
        self._outbox = peer.outbox
        self._heartbeat = heartbeat
        self._reader = FrameReader(_CONTROL_BYTES, checksums=peer.checksums)
        self._unsent_bytes = 0
        self._sent_frames = 0
        self._outbox.open(lambda: self.carrier.wake())

    def received(self, data: bytes) -> None:
        """Take answers to pings."""
        for frame in self._reader.feed(data):
            if frame.header:
                raise ProtocolError("a message came back on the link that was called")
            self._peer.rtt_us = self._heartbeat.pong(*control(frame))
            self._inbox.put(Rtt(peer=self._peer.id, rtt_us=self._peer.rtt_us))

    def outgoing(self) -> bytes:
        """Return the frames that are due, joined."""
        due_us = self._outbox.due_us
        if due_us is None:
            return b""
        data = self._outbox.take(now_us() + _HALF_TICK_US if due_us else 0, CHUNK_BYTES)
        self._unsent_bytes, self.has_more = len(data), self._outbox.queue_bytes > 0
        return data

    @property
    def due_us(self) -> int | None:
        """When the next frame leaves; links of other lengths are emulated by holding frames back."""
        due_us = self._outbox.due_us
        return None if due_us is None else due_us - _HALF_TICK_US

    def sent(self, size_bytes: int) -> None:
        """Tell the pulse: a link that takes bytes is alive."""
        self._unsent_bytes -= size_bytes
        if not self._unsent_bytes:
            self._sent_frames = self._outbox.taken
        self._heartbeat.sent(self._sent_frames)


class Inbound(Endpoint):
    """The link that a peer made: messages come in, answers to pings go back."""

    def __init__(
        self,
        inbox: Inbox,
        peer: Peer,
        tell: Callable[[Control | Report], None],
        *,
        version: ClusterVersion,
        accepted_us: int,
        roster: Roster,
        frame_bytes: int,
        delay_us: int,
        checksums: bool,
    ) -> None:
        """`tell` is given what the peer says of itself."""
        self._inbox = inbox
        self._peer = peer
        self._tell = tell
        self._version = version
        self._next_ping_us = accepted_us
        """The earliest time at which the peer sends its next ping, and reads its clock for that."""
        self._roster = roster
        self._epoch = 0
        """The epoch of the next messages on this connection."""
        self._reader = FrameReader(frame_bytes, checksums=checksums)
        self._checksums = checksums
        self._pongs = Outbox(max_bytes=_PONG_QUEUE_BYTES, delay_us=delay_us)
        self._pongs.open(lambda: self.carrier.wake())
        self._listening = True
        self._closed = False
        peer.listening += 1

    def received(self, data: bytes) -> None:
        """Hand messages to the engine; read no more while it has no room for them."""
        self._peer.words += 1
        for frame in self._reader.feed(data):
            self._take(frame)
        lacks_bytes = self._reader.lacks_bytes
        self.read_bytes = READ_BYTES + min(lacks_bytes, 16 * READ_BYTES) if lacks_bytes else READ_BYTES
        if self._inbox.is_full():
            self._listen(False)
            self.carrier.hold()
            self._inbox.call_with_room(self._go_on)

    def _take(self, frame: Frame) -> None:
        header, raw = frame
        if header:
            roster = self._roster
            message = decode(header, raw, roster.n if self._epoch == roster.epoch else 0)
            if message is not None and not self._version.is_rising:
                self._inbox.put(Receive(peer=self._peer.id, message=message, epoch=self._epoch), len(raw))
            return
        if raw.startswith(REPORT):
            self._tell(Report.decode(raw[len(REPORT) :]))
            return
        found = control(frame)
        if found.kind == EPOCH:
            self._epoch = found.token
        if found.kind == PONG:
            raise ProtocolError("a pong without a ping")
        if found.kind == PING:
            self._next_ping_us = now_us() + PING_EVERY_US
            pong = encode_control(PONG, found.token)
            self._pongs.put(now_us(), with_checksum(pong) if self._checksums else pong)
            self._tell(found)
        elif found.kind == CLOCK:
            now = now_us()
            self._inbox.put(Clock(self._peer.id, found.token - now, max(0, now - self._next_ping_us)))
        else:
            self._tell(found)

    def _go_on(self) -> None:
        if not self._closed:  # it may have ended while it waited for room
            self._listen(True)
            self.carrier.resume()

    def _listen(self, listening: bool) -> None:
        """Silence of the peer counts only while this replica listens."""
        if listening != self._listening:
            self._listening = listening
            self._peer.listening += 1 if listening else -1

    def outgoing(self) -> bytes:
        """Return the answers to pings that are due."""
        return b"" if self._pongs.due_us is None else self._pongs.take(now_us() + _HALF_TICK_US, CHUNK_BYTES)

    @property
    def due_us(self) -> int | None:
        """When the next answer leaves."""
        due_us = self._pongs.due_us
        return None if due_us is None else due_us - _HALF_TICK_US

    @property
    def unfinished(self) -> bool:
        """True if the link ended inside a frame."""
        return self._reader.unfinished

    async def until_silent(self) -> str:
        """Return when nothing has come for `SILENCE_US` while this replica listened."""
        silent_us, words = 0, self._peer.words
        while silent_us < SILENCE_US:
            await trio.sleep(LISTEN_STEP_US / 1e6)
            silent_us = silent_us + LISTEN_STEP_US if self._listening and words == self._peer.words else 0
            words = self._peer.words
        return "no answer in time"

    def close(self) -> None:
        """The link is over."""
        self._closed = True
        self._listen(False)


class Heartbeat:
    """The pings of one link: one at a time, each answered before the next is sent.

    A ping may wait behind all that is queued, and longer than a link may be silent: the silence begins when it has
    been sent, and before that each time that something else has. The other end may take its time to answer, as long as
    it says anything on its own link.
    """

    def __init__(self, peer: Peer, news: Callable[[], Iterable[Control | Report]]) -> None:
        """`news` is told with each ping: what the replica says of itself."""
        self._peer = peer
        self._outbox = peer.outbox
        self._news = news
        self._rtts_us = deque[int](maxlen=RTTS_KEPT)
        self._asked: int | None = None
        """The token of the ping that waits for its pong: when it was queued."""
        self._queued = 0
        """The frames that had been queued when it was, itself included."""
        self._sent = 0
        """The frames of the outbox that have been sent in whole."""
        self._silent_us = 0
        """For how long it has not been answered."""
        self._quiet_us = 0
        """For how long nothing else has come either."""
        self._answered = Signal()

    async def beat(self) -> str:
        """Ping until no answer comes."""
        while True:
            self._asked = now = now_us()
            for each in (*self._news(), Control(PING, now)):
                self._peer.tell(each)
            self._queued = self._outbox.queued
            self._silent_us = self._quiet_us = 0
            while self._asked is not None:
                words = self._peer.words
                with trio.move_on_after(STEP_US / 1e6) as step:
                    await self._answered.wait()
                if step.cancelled_caught and self._is_over(words):
                    return "no answer to a ping"
            await trio.sleep(PING_EVERY_US / 1e6)

    def _is_over(self, words: int) -> bool:
        """One more step has passed without an answer, and before it there had been so many words. Is that too long?"""
        self._silent_us += STEP_US
        is_quiet = self._peer.listening and self._peer.words == words
        self._quiet_us = self._quiet_us + STEP_US if is_quiet else 0
        return self._silent_us >= SILENCE_US or self._quiet_us >= self._patience_us()

    def _patience_us(self) -> int:
        if not self._rtts_us:
            return SILENCE_US
        return min(max(QUIET_MIN_US, PING_EVERY_US + QUIET_ROUND_TRIPS * max(self._rtts_us)), SILENCE_US)

    def sent(self, frames: int) -> None:
        """The link took more bytes, and with them all but the latest of the outbox's frames up to this count."""
        if self._sent < self._queued:
            self._silent_us = self._quiet_us = 0
        self._sent = frames

    def pong(self, kind: int, token: int) -> int:
        """Take an answer; the round trip in microseconds. Raises ProtocolError for one that nobody asked for."""
        if kind != PONG or token != self._asked:
            raise ProtocolError("a pong without a ping")
        self._asked = None
        self._outbox.arrived(self._queued)
        self._answered.set()
        self._rtts_us.append(now_us() - token)
        return self._rtts_us[-1]
