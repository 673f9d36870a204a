"""An open-loop load of up to 100,000 commands a second, on a few pipelined connections for each site.

`open_loop.OpenLoop` needs a connection for each command in flight, and two system calls for each command. Here all
commands are encoded beforehand. Once a millisecond, those of a site that are due leave in one write, on the next of its
connections. A read only counts its replies, and latencies are computed at the end.

Latency still counts from the intended send time, so the wait for the next millisecond counts against the store. The
commands stand for independent clients, so each connection begins with `EPAXOS UNORDERED`. Its replies still come in
order: a slow command delays the replies behind it.
"""

import socket
import ssl
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain, cycle, groupby
from operator import itemgetter
from typing import Final

import hiredis

from epaxos.bench.load.open_loop import STOPS_WITHIN_S, Site, Wire
from epaxos.bench.load.resp import pack
from epaxos.bench.load.schedule import Arrival, Kind, Shape
from epaxos.bench.load.tally import failure_of
from epaxos.bench.load.values import random_values

TICK_US: Final = 1_000
FROM_PER_S: Final = 200
"""The load of one site from which on it is pipelined."""
_RECEIVE_BYTES: Final = 1 << 16
_UNORDERED: Final = pack(b"EPAXOS", b"UNORDERED")


def suits(shape: Shape) -> bool:
    """True if a load is high enough for pipelines. A write that waits for the reply to a read cannot be in one."""
    return shape.clients * shape.rate_per_s >= FROM_PER_S and not shape.read_first


class _Pipeline:
    """One connection, the commands that it is to send, and the times of their replies."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.socket: socket.socket | None = None
        self.arrivals: list[Arrival] = []
        self.sent = 0
        """The number of its commands that were handed to the connection."""
        self.unsent = b""
        """The bytes of those that the kernel has not taken yet."""
        self.reader = hiredis.Reader()
        self.replies = -1
        """The number of replies to its commands. The first reply is that to `EPAXOS UNORDERED`."""
        self.reads = array("q")
        """Two numbers for each read: its time in microseconds, and `replies` after it."""
        self.errors: dict[int, str] = {}
        """The position of each command whose reply was an error -> that error."""
        self.lost = ""
        """Why the connection has ended early."""

    def count(self) -> None:
        """Add the outcome of each command to the tally of the site."""
        tally, first = self.site.tally, 0
        for at_us, replies in zip(self.reads[::2], self.reads[1::2], strict=True):
            for at, arrival in enumerate(self.arrivals[first:replies], first):
                if arrival.at_us < 0:
                    continue
                if at in self.errors:
                    tally.fail(arrival, failure_of(self.errors[at]), self.errors[at])
                else:
                    tally.answer(arrival, at_us - arrival.at_us)
            first = replies
        for at, arrival in enumerate(self.arrivals[first:], first):
            if arrival.at_us >= 0:
                tally.fail(arrival, "unknown" if at < self.sent else "unsent", self.lost or "no reply in time")


class Pipelines:
    """The load of all sites, with a connection for each client. Building it and `run` both block their thread."""

    def __init__(self, sites: Sequence[Site], shape: Shape) -> None:
        self._for_s = shape.duration_s + shape.reply_timeout_s
        self._pipelines: list[_Pipeline] = []
        self._open: dict[socket.socket, _Pipeline] = {}
        self._full: set[_Pipeline] = set()
        """The connections with unsent bytes."""
        self._agenda: list[tuple[int, _Pipeline, int, bytes]] = []
        """(time, connection, number of commands, bytes) of each write, the next one last."""
        values = random_values(shape.value_bytes)
        for site in sites:
            pipelines, ask = [_Pipeline(site) for _ in site.plan], site.dialect().ask
            ticks = groupby(sorted(chain(*site.plan), key=itemgetter(0)), lambda each: -(-each.at_us // TICK_US))
            for (tick, due), pipeline in zip(ticks, cycle(pipelines)):
                arrivals = list(due)
                data = b"".join([ask(each.keys, None if each.kind is Kind.READ else next(values)) for each in arrivals])
                pipeline.arrivals += arrivals
                self._agenda.append((tick * TICK_US, pipeline, len(arrivals), data))
            self._pipelines += pipelines
        self._agenda.sort(key=itemgetter(0))
        self._agenda.reverse()

    def run(self, wire: Wire, start_s: float, stopped: Callable[[], bool]) -> None:
        """As `open_loop.Generator`."""
        agenda = self._agenda
        try:
            for pipeline in self._pipelines:
                self._connect(pipeline, wire)
            while (agenda or self._awaits()) and not stopped() and (now_s := wire.now() - start_s) < self._for_s:
                self._send_due(wire, round(now_s * 1e6))
                next_s = now_s + (TICK_US / 1e6 if self._full else STOPS_WITHIN_S)
                for each in wire.wait(start_s + (min(next_s, agenda[-1][0] / 1e6) if agenda else next_s)):
                    self._receive(self._open[each], wire, round((wire.now() - start_s) * 1e6))
        finally:
            for pipeline in self._pipelines:
                self._close(pipeline, wire, "")
                pipeline.count()

    def _awaits(self) -> bool:
        return any(each.replies < each.sent for each in self._open.values())

    def _connect(self, pipeline: _Pipeline, wire: Wire) -> None:
        try:
            pipeline.socket = connection = pipeline.site.connect()
        except OSError as error:
            pipeline.lost = f"no connection: {error.strerror or error}"
            return
        connection.setblocking(False)
        self._open[connection] = pipeline
        wire.add(connection)
        self._write(pipeline, wire, _UNORDERED)

    def _send_due(self, wire: Wire, now_us: int) -> None:
        agenda = self._agenda
        for pipeline in tuple(self._full):
            self._write(pipeline, wire, b"")
        while agenda and agenda[-1][0] <= now_us:
            at_us, pipeline, commands, data = agenda.pop()
            if pipeline.socket is not None:
                pipeline.sent += commands
                self._write(pipeline, wire, data)
                if at_us >= 0:
                    pipeline.site.tally.lag_us.append(now_us - at_us)

    def _write(self, pipeline: _Pipeline, wire: Wire, data: bytes) -> None:
        """Send what the kernel takes. A replica that reads no more must not hold up the load of the others."""
        assert pipeline.socket is not None
        data, taken = pipeline.unsent + data, 0
        try:
            taken = pipeline.socket.send(data)
        except BlockingIOError, ssl.SSLWantWriteError:
            pass
        except OSError as error:
            self._close(pipeline, wire, f"connection lost: {error.strerror or error}")
            return
        pipeline.unsent = data[taken:]
        (self._full.add if pipeline.unsent else self._full.discard)(pipeline)

    def _receive(self, pipeline: _Pipeline, wire: Wire, now_us: int) -> None:
        assert pipeline.socket is not None
        try:
            if not (data := pipeline.socket.recv(_RECEIVE_BYTES)):
                raise ConnectionError("closed by the replica")
            pipeline.reader.feed(data)
            replies = list(iter(pipeline.reader.gets, False))
        except BlockingIOError, ssl.SSLWantReadError:
            return
        except (OSError, hiredis.ProtocolError) as error:
            self._close(pipeline, wire, f"connection lost: {error}")
            return
        if hiredis.ReplyError in map(type, replies):
            numbered = enumerate(replies, pipeline.replies)
            pipeline.errors |= {at: str(each) for at, each in numbered if isinstance(each, hiredis.ReplyError)}
        pipeline.replies += len(replies)
        pipeline.reads.extend((now_us, max(0, pipeline.replies)))

    def _close(self, pipeline: _Pipeline, wire: Wire, why: str) -> None:
        connection, pipeline.socket = pipeline.socket, None
        if connection is not None:
            pipeline.lost = why
            del self._open[connection]
            self._full.discard(pipeline)
            wire.drop(connection)
            with suppress(OSError):
                connection.close()
