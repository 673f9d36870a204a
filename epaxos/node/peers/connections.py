"""The two connections between a pair of replicas after the handshake, and the heartbeat that detects a dead peer.

`links.py` creates an `Outbound` for each connection that this replica dials, and an `Inbound` for each that it accepts.
Protocol messages travel only from the dialing end to the accepting end, and only pongs come back, with the duplicates
of a lossy link (`duplicates.py`). Both classes are endpoints (`net/endpoint.py`): they handle bytes, and do no I/O.
"""

from collections.abc import Callable, Iterable
from typing import Final

import trio

from epaxos.engine.epochs.link_meter import LinkMeter
from epaxos.engine.submission import Clock, Pong
from epaxos.errors import ProtocolError
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.messages import decode
from epaxos.net.compression import expanded
from epaxos.net.endpoint import READ_BYTES, Endpoint
from epaxos.net.frames import (
    CLOCK,
    DUPLICATE,
    EPOCH,
    FORWARDED,
    PING,
    POLL,
    PONG,
    REACHED,
    REPORT,
    ZSTD,
    Control,
    Duplicate,
    Frame,
    FrameReader,
    control,
    decode_duplicate,
    encode_control,
    encode_duplicate,
    with_checksum,
)
from epaxos.net.inbox import Inbox
from epaxos.net.outbox import Outbox
from epaxos.node.peers.cluster_version import ClusterVersion
from epaxos.node.peers.duplicates import BUDGET_BYTES, Duplicator, Merger
from epaxos.node.peers.polls import PollFrame
from epaxos.node.peers.report import Report
from epaxos.node.peers.roster import Meters, Peer, Roster
from epaxos.protocols.interface import PING_US, Heard, Receive
from epaxos.runtime.clock import next_tick, now_us
from epaxos.runtime.system import TcpState

PING_EVERY_US: Final = PING_US
"""The pause between a pong and the next ping. Never shorten it: peers bound the age of a clock reading by it."""
SILENCE_US: Final = 15_000_000
"""A connection counts as broken if an expected pong, or any inbound data, is missing for this long."""
QUIET_MIN_US: Final = 2_000_000
"""The shortest timeout for a peer that sends nothing at all."""
QUIET_ROUND_TRIPS: Final = 8
"""A peer that sends nothing at all times out after `PING_EVERY_US` plus this many round trips, but no sooner than
`QUIET_MIN_US`."""
STEP_US: Final = 250_000
"""The step in which an outbound connection counts silence. A step that overruns still counts as one step, since this
process was paused then, not the peer."""
LISTEN_STEP_US: Final = 3_000_000
"""The step in which an inbound connection counts silence, as with `STEP_US`."""
SENDING_US: Final = 50_000
"""If all reads for this long end inside a frame, the peer is sending a large frame. The engine is told this often."""
CHUNK_BYTES: Final = 1 << 18
"""The most bytes of frames that are joined into one write. A single frame may be larger."""
HELD_BYTES: Final = 1 << 20
"""An inbound connection stops reading once `_held` has this many bytes. Below that it still answers pings."""
_BACK_FRAME_BYTES: Final = BUDGET_BYTES + 64
"""The size of the largest frame that goes back to the dialer."""
_BACK_QUEUE_BYTES: Final = 2 * _BACK_FRAME_BYTES + 1024
"""The most bytes that wait to go back. Duplicates stop at `BUDGET_BYTES` in this queue, so pongs always have room."""
_UNMEASURED: Final = LinkMeter(INTERNAL_LIMITS)
_HALF_TICK_US: Final = 500
"""Timers fire at whole milliseconds, so a delayed frame leaves at the millisecond nearest to its due time."""


class Outbound(Endpoint):
    """The connection that this replica dialed. It sends the peer's outbox, and receives pongs."""

    encrypted_bytes = CHUNK_BYTES  # encrypt a chunk at once: each further write would wake the peer again

    def __init__(
        self, inbox: Inbox, peer: Peer, heartbeat: Heartbeat, meters: Meters, tcp: Callable[[], TcpState]
    ) -> None:
        self._inbox = inbox
        self._peer = peer
        self._outbox = peer.outbox
        self._heartbeat = heartbeat
        self._meters = meters
        self._meter = _UNMEASURED
        self._tcp = tcp
        self._duplicator = Duplicator()
        self._earlier_bytes = peer.outbox.taken_bytes
        """The bytes that earlier connections have taken from the outbox."""
        self._reader = FrameReader(_BACK_FRAME_BYTES, checksums=True)
        self._unsent_bytes = 0
        """The part of the last result of `outgoing` that the kernel has not taken yet."""
        self._sent_frames = 0
        """The value of `Outbox.taken` when all taken frames had last been sent in full."""
        self._outbox.open(lambda: self.transport.wake())

    def received(self, data: bytes) -> None:
        """Process pongs and duplicates. Raises ProtocolError for other frames."""
        for frame in self._reader.feed(data):
            if frame.header:
                raise ProtocolError("a message came back on the link that was called")
            if not frame.raw.startswith(DUPLICATE):
                self._on_pong(*control(frame))
            elif (other := self._peer.other_connection) is not None:
                other.take_duplicate(decode_duplicate(frame))

    def _on_pong(self, kind: int, token: int) -> None:
        """Give the engine's meter the round trip, and what TCP knows of the link."""
        pong = self._heartbeat.pong(kind, token)
        pong.segment_rtt_us, pong.lost, pong.unsent_bytes = self._tcp()
        if self._meter.is_lossy and (other := self._peer.other_connection) is not None:
            pong.unsent_bytes += other.unsent_bytes
        self._inbox.put(pong)
        self._meter = self._meters.get(self._peer.id, _UNMEASURED)
        self._duplicator.on_pong(token)

    def outgoing(self) -> bytes:
        """Return the frames that are due, joined."""
        data = self._outbox.take(now_us() + _HALF_TICK_US if self._outbox.delay_us else 0, CHUNK_BYTES)
        self._unsent_bytes, self.has_more = len(data), self._outbox.queue_bytes > 0
        if self._meter.is_lossy and data:
            self._send_duplicate(data)
        return data

    def _send_duplicate(self, data: bytes) -> None:
        offset = self._outbox.taken_bytes - self._earlier_bytes - len(data)
        other = self._peer.other_connection
        if other is not None and (duplicate := self._duplicator.duplicate(offset, data)) is not None:
            other.send_duplicate(duplicate)

    @property
    def due_us(self) -> int | None:
        """The monotonic time at which the next frame is due. Frames are held back only to emulate a longer link."""
        due_us = self._outbox.due_us
        return None if due_us is None else due_us - _HALF_TICK_US

    def sent(self, size_bytes: int) -> None:
        """Report the progress to the heartbeat: a connection that accepts bytes is alive."""
        self._unsent_bytes -= size_bytes
        if not self._unsent_bytes:
            self._sent_frames = self._outbox.taken
        self._heartbeat.sent(self._sent_frames, size_bytes)


class Inbound(Endpoint):
    """The connection that a peer dialed. It receives messages and control frames, and sends pongs and duplicates."""

    def __init__(
        self,
        inbox: Inbox,
        peer: Peer,
        on_control: Callable[[Control | Report | PollFrame | bytes], None],
        *,
        version: ClusterVersion,
        accepted_us: int,
        roster: Roster,
        frame_bytes: int,
        delay_us: int,
        tcp: Callable[[], TcpState],
    ) -> None:
        """`on_control` is called with the peer's reports and control frames, except for clock readings."""
        self._inbox = inbox
        self._peer = peer
        self._on_control = on_control
        self._version = version
        self._held: list[tuple[Receive, int]] = []
        """The messages, with their sizes, that wait while the cluster version rises."""
        self._held_bytes = 0
        self._next_ping_us = accepted_us
        """The earliest time at which the peer can send its next ping. It bounds the age of that ping's clock
        reading."""
        self._roster = roster
        self._epoch = 0
        """The epoch of the next messages on this connection."""
        self._frame_bytes = frame_bytes
        self._reader = FrameReader(frame_bytes, checksums=True)
        self._merger = Merger()
        self._tcp = tcp
        self._back = Outbox(max_bytes=_BACK_QUEUE_BYTES, delay_us=delay_us)
        self._back.open(lambda: self.transport.wake())
        self._listening = True
        """False while reading is paused because the inbox or `_held` is full, and after `close`."""
        self._closed = False
        self._sending_us: int | None = None
        """The monotonic time since which reads have ended inside frames, or at which the engine was last told so."""
        peer.listening += 1

    def received(self, data: bytes) -> None:
        """Process the bytes that have not already come as duplicates. Raises ProtocolError."""
        if not self._closed and (data := self._merger.new_in_stream(data)):
            try:
                self._read(data)
            except ProtocolError:
                self.close()  # at once, or a duplicate read in this step would continue after the bad frame
                raise

    def take_duplicate(self, duplicate: Duplicate) -> None:
        """Process a duplicate, unless reading is paused: the stream itself will bring the same bytes."""
        if self._listening and (data := self._merger.new_in_duplicate(duplicate)):
            try:
                self._read(data)
            except ProtocolError as error:  # end this stream, not the connection that brought the duplicate
                self.close()
                self.transport.end(str(error))

    def send_duplicate(self, duplicate: Duplicate) -> None:
        """Queue a duplicate without the emulated delay, since its bytes have been delayed already."""
        if self._back.queue_bytes < BUDGET_BYTES:
            self._back.put(0, with_checksum(encode_duplicate(duplicate)), always=True)
            self._peer.copied_bytes += len(duplicate.data)

    @property
    def unsent_bytes(self) -> int:
        return self._back.queue_bytes + self._tcp().unsent_bytes

    def _read(self, data: bytes) -> None:
        """Put the next messages into the engine's inbox. Pause reading while it is full. Raises ProtocolError."""
        self._peer.reads += 1
        roster = self._roster
        for frame in self._reader.feed(data):
            header, raw = frame
            if not header:
                if not raw.startswith(ZSTD):
                    self._on_link_frame(frame)
                    continue
                header, raw = expanded(frame, self._frame_bytes)
            message = decode(header, raw, roster.n if self._epoch == roster.epoch else 0)
            if message is None:
                continue
            item = Receive(peer=self._peer.id, message=message, epoch=self._epoch)
            if self._version.is_rising:
                self._hold_back(item, len(header) + len(raw))
            else:
                self._inbox.put(item, len(raw))
        if self._reader.lacks_bytes:
            self.read_bytes = READ_BYTES + min(self._reader.lacks_bytes, 16 * READ_BYTES)
            self._on_part()
        else:
            self.read_bytes, self._sending_us = READ_BYTES, None
        if self._inbox.is_full() or self._held_bytes >= HELD_BYTES:
            self._listen(False)
            self.transport.hold()
            if self._held_bytes < HELD_BYTES:
                self._inbox.call_with_room(self._go_on)

    def _hold_back(self, item: Receive, size_bytes: int) -> None:
        """Hold a message until the cluster version has risen. It cannot be dropped: some are sent only once a link."""
        if not self._held:
            self._version.after_rise.append(self._deliver_held)
        self._held.append((item, size_bytes))
        self._held_bytes += size_bytes

    def _deliver_held(self) -> None:
        for item, size_bytes in self._held:
            self._inbox.put(item, size_bytes)
        if self._held_bytes >= HELD_BYTES:
            self._inbox.call_with_room(self._go_on)
        self._held, self._held_bytes = [], 0

    def _on_part(self) -> None:
        """Tell the engine now and then that the peer is sending, since its heartbeats may wait behind this frame."""
        now = now_us()
        if self._sending_us is None:
            self._sending_us = now
        elif now - self._sending_us >= SENDING_US:
            self._sending_us = now
            self._inbox.put(Heard(peer=self._peer.id, is_sending=True))

    def _on_link_frame(self, frame: Frame) -> None:
        """Dispatch a report, a forwarded call or reply, a poll's frame, or a control frame."""
        if frame.raw.startswith(REPORT):
            self._on_control(Report.decode(frame.raw[len(REPORT) :]))
            return
        if frame.raw.startswith(FORWARDED):
            self._on_control(frame.raw[len(FORWARDED) :])
            return
        if frame.raw.startswith(POLL):
            self._on_control(PollFrame.decode(frame.raw[len(POLL) :]))
            return
        kind, token = found = control(frame)
        if kind == CLOCK:
            now = now_us()
            self._inbox.put(Clock(self._peer.id, token - now, max(0, now - self._next_ping_us)))
            return
        if kind == REACHED:  # it comes with each ping, and alone as a sign of life
            self._inbox.put(Heard(peer=self._peer.id))
        elif kind == PING:
            now, pong = now_us(), encode_control(PONG, token)
            self._next_ping_us = now + PING_EVERY_US
            self._back.put(now, with_checksum(pong))
            self._merger.on_ping(token)
        elif kind == EPOCH:
            self._epoch = token
        elif kind == PONG:
            raise ProtocolError("a pong without a ping")
        self._on_control(found)

    def _go_on(self) -> None:
        if not self._closed:  # the connection may have ended while the inbox was full
            self._listen(True)
            self.transport.resume()

    def _listen(self, listening: bool) -> None:
        """Record whether this replica reads the connection. The peer's silence counts only while it does."""
        if listening != self._listening:
            self._listening = listening
            self._peer.listening += 1 if listening else -1

    def outgoing(self) -> bytes:
        """Return the pongs and duplicates that are due."""
        data = self._back.take(now_us() + _HALF_TICK_US if self._back.delay_us else 0, CHUNK_BYTES)
        self.has_more = self._back.queue_bytes > 0
        return data

    @property
    def due_us(self) -> int | None:
        """The monotonic time at which the next pong or duplicate is due, or None if none is queued."""
        due_us = self._back.due_us
        return None if due_us is None else due_us - _HALF_TICK_US

    @property
    def unfinished(self) -> bool:
        """True if the bytes received so far end inside a frame."""
        return self._reader.unfinished

    async def until_silent(self) -> str:
        """Wait until no data has arrived for `SILENCE_US` of reading, and return the reason to close the connection."""
        silent_us, reads = 0, self._peer.reads
        while silent_us < SILENCE_US:
            await next_tick(LISTEN_STEP_US / 1e6)
            silent_us = silent_us + LISTEN_STEP_US if self._listening and reads == self._peer.reads else 0
            reads = self._peer.reads
        return "no answer in time"

    def close(self) -> None:
        """Mark the connection as ended, so that reading is never resumed. Drop the held messages."""
        if self._held:
            self._version.after_rise.remove(self._deliver_held)
            self._held = []
        if self._peer.other_connection is self:
            self._peer.other_connection = None
        self._closed = True
        self._listen(False)


class Heartbeat:
    """Pings a peer on the outbound connection, and detects that it is gone. At most one ping is unanswered.

    A ping may wait behind queued frames for longer than the timeout. So until the ping has been sent, each successful
    write restarts the timeout. The peer may take up to `SILENCE_US` to answer as long as data arrives on its own
    connection. If nothing arrives there either, the shorter timeout of `QUIET_ROUND_TRIPS` applies.

    The kernel may hold 4 MB ahead of the ping, which take 32 s at 1 Mbit/s. `SILENCE_US` does not run while they leave.
    Otherwise the link would break, the protocol would send the same bytes again, and a burst would never end.

    A pong may wait in the routers' queues behind a large frame from the same peer. This replica sends no ping
    meanwhile, so the peer would hear nothing and close its link mid-frame. So each step without a pong sends it a sign
    of life.
    """

    def __init__(
        self,
        peer: Peer,
        meters: Meters,
        controls: Callable[[], Iterable[Control | Report]],
        signs: Callable[[], Iterable[Control]],
        tcp: Callable[[], TcpState],
    ) -> None:
        """`controls` returns the frames to send ahead of each ping, and `signs` the frames that are signs of life."""
        self._meters = meters
        self._signs = signs
        self._tcp = tcp
        self._peer = peer
        self._outbox = peer.outbox
        self._controls = controls
        self._taken_bytes = peer.outbox.taken_bytes
        """The value of `Outbox.taken_bytes` at the last pong."""
        self._asked: int | None = None
        """The token of the unanswered ping, or None. The token is the monotonic time at which it was queued."""
        self._queued = 0
        """The value of `Outbox.queued` just after the last ping was queued."""
        self._sent = 0
        """The number of the outbox's frames that have been sent in full."""
        self._written_bytes = 0
        """The number of bytes that the kernel has taken."""
        self._ping_end_bytes = 0
        """The value of `_written_bytes` after the write that completed the last ping."""
        self._passed_bytes = 0
        """How many of the written bytes had left the kernel at the last check."""
        self._silent_us = 0
        """The time for which the current ping has gone unanswered."""
        self._quiet_us = 0
        """The time for which the inbound connection has brought no data either, while it was being read."""
        self._steps = 0
        """The number of steps that have ended since the current ping was queued."""
        self._next_ping_s = 0.0
        """The trio time at which the pause after the last pong ends."""
        self._step = trio.CancelScope()
        """The scope in which `beat` sleeps. A pong moves its deadline, which is cheaper than waking the task."""

    async def beat(self) -> str:
        """Ping the peer until a ping times out, and return the reason to close the connection."""
        while True:
            self._asked = now = now_us()
            self._peer.send_control(*self._controls(), Control(PING, now))
            self._queued = self._outbox.queued
            self._silent_us = self._quiet_us = self._steps = 0
            while self._asked is not None:
                reads = self._peer.reads
                with trio.move_on_after(STEP_US / 1e6) as self._step:
                    await trio.sleep_forever()
                if self._asked is not None and self._is_over(reads):
                    return "no answer to a ping"
                if self._asked is not None and self._peer.reads != reads:
                    self._peer.send_control(*self._signs())
            if trio.current_time() < self._next_ping_s:  # the pong came just after the step had ended
                await trio.sleep_until(self._next_ping_s)

    def _is_over(self, reads: int) -> bool:
        """Count one more step without a pong, and return True if the ping has timed out.

        `reads` is the value of `Peer.reads` before that step.
        """
        self._steps += 1
        self._silent_us = 0 if self._has_ping_advanced() else self._silent_us + STEP_US
        is_quiet = self._peer.listening and self._peer.reads == reads
        self._quiet_us = self._quiet_us + STEP_US if is_quiet else 0
        return self._silent_us >= SILENCE_US or self._quiet_us >= self._timeout_us()

    def _has_ping_advanced(self) -> bool:
        """True if the kernel still holds the ping, and has sent earlier bytes since the last look."""
        before_bytes = self._passed_bytes
        self._passed_bytes = self._written_bytes - self._tcp().unsent_bytes
        return before_bytes < self._passed_bytes < self._ping_end_bytes

    def _timeout_us(self) -> int:
        """Return the timeout for a peer that sends nothing at all, from the recent round-trip times."""
        peer = self._peer
        if peer.rtt_us is None:
            return SILENCE_US
        link = self._meters.get(peer.id)
        longest_us = max(peer.rtt_us, 0 if link is None else link.longest_us)  # the last pong may wait in the inbox
        return min(max(QUIET_MIN_US, PING_EVERY_US + QUIET_ROUND_TRIPS * longest_us), SILENCE_US)

    def sent(self, frames: int, size_bytes: int) -> None:
        """Record that the connection took more bytes, and that `frames` frames of the outbox are now sent in full."""
        self._written_bytes += size_bytes
        if self._sent < self._queued:
            self._silent_us = self._quiet_us = 0
            self._ping_end_bytes = self._written_bytes
        self._sent = frames

    def pong(self, kind: int, token: int) -> Pong:
        """Process a pong, and return the input for the engine's meter of this link.

        A stall of this replica counts as one step of the round trip. Say that `apply` runs for a minute while the pong
        waits. Elections wait for several round trips, so a measured minute would leave the cluster leaderless for long.

        Raises ProtocolError if the pong matches no ping.
        """
        if kind != PONG or token != self._asked:
            raise ProtocolError("a pong without a ping")
        self._asked = None
        self._outbox.arrived(self._queued)
        self._step.deadline = self._next_ping_s = trio.current_time() + PING_EVERY_US / 1e6
        self._peer.rtt_us = min(now_us() - token, (self._steps + 1) * STEP_US)
        sent_bytes = self._outbox.taken_bytes - self._taken_bytes
        self._taken_bytes = self._outbox.taken_bytes
        return Pong(self._peer.id, self._peer.rtt_us, sent_bytes, self._outbox.queue_bytes)
