"""Admission and batching: which waiting commands form a batch, and when.

This is pure and the same for every protocol. These rules shape a batch:

- A batch closes when fewer than `batch_inflight` own batches are undecided, or when its oldest command has waited
  `batch_age_us`. So a lone command never waits. Near replicas under load go in rounds instead (`batching/rounds`).
- A command is *entangled* if one of its keys has an unexecuted predecessor. It never shares a batch with other
  commands. Otherwise 1 % of commands on one blocked key would hold up nearly all others. It waits while the window of
  one of its keys is full (`key_window`).
- Reads that the protocol can answer without the log get batches of their own. If other commands of their stream wait
  too, they are logged with those: apart, they might take a second round trip.
- The commands of a stream keep their order (`batching/streams`).
- Large commands wait while the unexecuted ones may need `growth_max` bytes: the memory limit cannot refuse those.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import count
from typing import Final

from epaxos.command import HEADER, MAX_ENTRIES, Batch, count_entries, is_barrier, operations
from epaxos.engine.batching.pieces import BARRIER, ENTANGLED, READS, Outstanding, Piece
from epaxos.engine.batching.rounds import Rounds
from epaxos.engine.batching.streams import Streams, firm
from epaxos.engine.key_window import NO_KEYS, WEIGHT, BusyKeys, keys_of
from epaxos.engine.submission import Limits, Submit, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.ids import BatchNumber
from epaxos.packing import conflicting, count_engine_entries, cut_run, keys_read, may_overtake, merge_runs, read_mask
from epaxos.protocols.interface import NEVER
from epaxos.storage.identity import FIRST_VERSION

STAYS: Final = -1
PARKED: Final = -2
"""As STAYS, until the window of its key has room."""
LARGE_BYTES: Final = 1 << 14
"""A run that needs less memory never waits for `growth_max`."""
PAUSE_US: Final = 250
"""Entangled commands pause after a scheduled batch, this long for each unanswered one. The window then never fills."""
_INVERSE: Final = bytes.maketrans(b"\0\1", b"\1\0")


class _Closing:
    """One pass over the queue."""

    def __init__(self, now_us: int, age_us: int) -> None:
        self.now_us = now_us
        self.age_us = age_us
        """How long an entangled command waits. It may be free in a moment, and a batch of its own is expensive."""
        self.placed: dict[int, list[Piece]] = defaultdict(list)
        """Kind of batch, STAYS or PARKED -> pieces, in order."""
        self.ahead: dict[int, dict[int, list[bytes]]] = {}
        """The same for each stream, as runs."""
        self.commands = self.entries = self.bytes = 0
        self.full = False

    def put(self, piece: Piece, place: int) -> None:
        """Give the next piece its place."""
        self.placed[place].append(piece)
        if piece.stream in self.ahead:
            self.ahead[piece.stream].setdefault(place, []).append(piece.run)
        else:
            self.ahead[piece.stream] = {place: [piece.run]}


class Admission:
    """The waiting commands of one replica, and its unanswered batches."""

    __slots__ = (
        "bytes", "commands", "credit", "growth", "growth_max", "limits", "newer", "one_key_reads_since", "orders",
        "outstanding", "rounds", "stirred", "telling", "timed", "undecided", "version", "wake_us", "_again_us", "_busy",
        "_deadlines", "_entangled", "_freed", "_growing", "_incarnation", "_me", "_number", "_open", "_parked",
        "_pause_until_us", "_queue", "_reads_apart", "_scheduled", "_streams", "_time_ms",
    )  # fmt: skip

    def __init__(
        self, *, me: int, incarnation: int, limits: Limits, entangled: Callable[[bytes], bytes], reads_apart: bool
    ) -> None:
        self.limits = limits
        self.stirred = False
        """True if something happened that may let a waiting command go. The engine sets it when `entangled` may answer
        differently."""
        self.wake_us = NEVER
        """When the next command is old enough to go or reaches its deadline, if nothing else happens."""
        self.credit = 0
        self.growth: Callable[[bytes], int] = lambda run: 0
        """See `BatchMachine.growth`."""
        self.growth_max = 0
        """The bound on `_growing`, or 0 without a memory limit."""
        self._growing = 0
        """The memory that the large pieces of unanswered batches may need."""
        self.timed: Collection[int] = ()
        """The operations that need a batch with a time. They wait while there is none."""
        self.telling = b""
        """The operations that publish a message."""
        self.newer: Mapping[int, int] = {}
        """The operations that some member may not know, each with the cluster version that it waits for."""
        self.commands = 0
        """The number of commands that wait for a batch."""
        self.bytes = 0
        self.outstanding: dict[int, Outstanding] = {}
        """Batch number -> batch, from proposal to answer."""
        self.undecided = 0
        self._open = [0] * (BARRIER + 1)
        """The number of unanswered batches of each kind."""
        self.one_key_reads_since = NEVER
        """See `Protocol.one_key_reads_since`."""
        self.rounds = Rounds(limits)
        self.version = FIRST_VERSION
        """The cluster version, which new batches carry."""
        self._busy = {0: BusyKeys(limits.entangled_window), READS: BusyKeys(limits.entangled_window * WEIGHT)}
        """The windows of logged batches, and of reads. Those form no cycles, so theirs is larger."""
        self._scheduled = 0
        self._pause_until_us = 0
        self._parked: list[Piece] = []
        """Entangled commands whose key has no room in its window. They are not looked at until one has."""
        self._freed = False
        """True if a window has got room since they were looked at."""
        self._me = me
        self._incarnation = incarnation
        self._number = 0
        self._entangled = entangled
        self._reads_apart = reads_apart
        self._queue: list[Piece] = []
        self._streams = Streams()
        self._deadlines: list[tuple[int, int, Piece]] = []
        self.orders = count()
        """Numbers the submissions, and the entries of `_deadlines`."""
        self._time_ms = 0
        self._again_us = NEVER
        """When to look at the queue again if nothing happens."""

    # -- in

    def submit(
        self,
        now_us: int,
        submit: Submit,
        *,
        writes: Rejected | None = None,
        passes: Callable[[bytes], bytes] = read_mask,
    ) -> None:
        """Queue a run, or reject it. What is rejected is certainly not applied.

        With `writes` only Barriers and the commands that `passes` marks are queued. That is the outcome of the others.
        """
        self.stirred = True
        piece = Piece(submit, now_us, next(self.orders))
        limits = self.limits
        if submit.count > limits.batch_commands or len(submit.run) > limits.batch_bytes:
            size = f"{submit.count} commands, {len(submit.run)} bytes"
            allowed = f"{limits.batch_commands} commands, {limits.batch_bytes} bytes"
            piece.fail(Rejected("too_large", f"{size} in one run; a batch holds {allowed}"))
        elif (
            self.commands + submit.count > limits.pending_commands
            or self.bytes + len(submit.run) > limits.pending_bytes
        ):
            piece.fail(Rejected("busy", f"{self.commands} commands are waiting for their turn"))
        elif writes is None or is_barrier(submit.run):
            self._enqueue(piece)
        else:
            self._sift(piece, writes, passes)

    def _sift(self, piece: Piece, refusal: Rejected, passes: Callable[[bytes], bytes]) -> None:
        for part, goes in piece.split(passes(piece.run)):
            if goes:
                self._enqueue(part)
            else:
                part.fail(refusal)

    def refuse_large(self, refusal: Rejected, passes: Callable[[bytes], bytes]) -> None:
        """Reject the commands of large waiting pieces, except those that `passes` marks."""
        for piece in (*self._queue, *self._parked):
            if piece.growth and piece.waiter is not None and not all(passes(piece.run)):
                self._sift(piece, refusal, passes)
                piece.waiter = None
                self.stirred = self._freed = True  # the queue is sorted then

    def _enqueue(self, piece: Piece) -> None:
        """Queue commands, and reject those that some member may not know."""
        version = max(self.newer.get(op, 0) for op in set(operations(piece.run))) if self.newer else 0
        growth = len(piece.run) + self.growth(piece.run) if self.growth_max else 0
        piece.growth = growth if growth >= LARGE_BYTES else 0
        if not version and (piece.growth <= self.growth_max // 4 or piece.count == 1):
            self._queue.append(piece)
            self._enter(piece)
        elif piece.count > 1:
            half = piece.count // 2
            self._enqueue(piece.cut(0, half))
            self._enqueue(piece.cut(half, piece.count - half))
        else:
            piece.fail(Rejected("too_new", f"it needs cluster version {version}: run `epaxos finish-upgrade`"))

    def _enter(self, piece: Piece) -> None:
        """Count a waiting piece, and watch its deadline."""
        heapq.heappush(self._deadlines, (piece.deadline_us, next(self.orders), piece))
        self.commands += piece.count
        self.bytes += len(piece.run)

    def cancel(self, waiters: Iterable[Waiter]) -> None:
        """Drop the commands of these waiters that are not proposed yet. The others are applied, and their results are
        dropped. This looks at every waiting command once."""
        self.stirred = True
        gone = set(map(id, waiters))
        for piece in (*self._queue, *self._parked):
            if id(piece.waiter) in gone:
                piece.waiter = None
        for outstanding in self.outstanding.values():
            for piece in outstanding.pieces:
                if id(piece.waiter) in gone:
                    piece.waiter = None

    def grant(self, batches: int) -> None:
        """Allow `batches` more batches, or fewer if negative."""
        self.stirred = True
        self.credit += batches

    # -- batches

    def close(self, now_us: int, time_ms: int = 0) -> list[Outstanding]:
        """Return the batches to propose now, in order. They carry `time_ms`, or no time if it is 0."""
        self._time_ms = time_ms
        self.stirred = False  # until something leaves the queue: then the next pass may form another batch
        self._again_us = NEVER
        batches = self._close(now_us)
        self.wake_us = min(self._again_us, self._deadlines[0][0]) if self._deadlines else self._again_us
        return batches

    def _close(self, now_us: int) -> list[Outstanding]:
        if self._freed:
            self._freed = False
            self._queue = sorted((*self._parked, *self._queue), key=lambda piece: piece.place)
            self._parked.clear()
        self.rounds.look(now_us, self.commands)
        if not self._queue:
            return []
        limits, in_rounds = self.limits, self.rounds.applies(self.commands, self.bytes)
        if in_rounds:
            due_us = self.rounds.due_us(self.commands, self.bytes)
        else:
            due_us = 0 if self.undecided < limits.batch_inflight else self._queue[0].submitted_us + limits.batch_age_us
        if not self._has_come(now_us, due_us):
            return []
        placed = self._sort(_Closing(now_us, 0 if in_rounds else limits.batch_age_us))
        self._queue, self._parked = placed.pop(STAYS, []), placed.pop(PARKED, [])
        batches = [self._seal(placed[kind], kind) for kind in sorted(placed)]
        if batches:
            self.rounds.begin(now_us, batches)
        return batches

    def _has_come(self, now_us: int, due_us: int) -> bool:
        """True if it is that late. Otherwise the queue is looked at again then."""
        if due_us > now_us:
            self._again_us = min(self._again_us, due_us)
        return due_us <= now_us

    def _sort(self, closing: _Closing) -> dict[int, list[Piece]]:
        """Give each waiting piece its place."""
        keys_max = MAX_ENTRIES if self._reads_apart else int(self.version >= self.one_key_reads_since)
        logged = {piece.stream for piece in self._queue if not 0 < keys_read(piece.run) <= keys_max}
        for piece in self._parked:
            closing.put(piece, PARKED)
        for piece in self._queue:
            reads = 0 if piece.stream in logged else READS
            if piece.waiter is None:
                self._leave(piece)
            elif closing.full or not (reads or self.credit > 0):
                closing.placed[STAYS].append(piece)  # so does the rest of its stream
            else:
                for part, kind in self._parts(piece, reads):
                    closing.put(part, self._place(closing, part, kind | reads))
        return closing.placed

    def _parts(self, piece: Piece, reads: int) -> Sequence[tuple[Piece, int]]:
        """Separate the entangled commands of a piece from the others, and among them those with a full window."""
        if is_barrier(piece.run):
            return ((piece, BARRIER),)
        kinds, busy = self._entangled(piece.run), self._busy[reads]
        if ENTANGLED not in kinds:
            return ((piece, 0),)
        parts = []
        for part, kind in self._divide(piece, kinds):
            is_parked = kind and not busy.has_room(part.run)
            parts += [(each, kind) for each, _ in self._divide(part, busy.parked(part.run) if is_parked else b"\0")]
        return parts

    def _divide(self, piece: Piece, mask: bytes) -> Sequence[tuple[Piece, int]]:
        """Separate the commands with 0 from those with 1: in two parts, unless their order matters."""
        if 1 - mask[0] not in mask:
            return ((piece, mask[0]),)
        zeros, ones = piece.select(mask.translate(_INVERSE)), piece.select(mask)
        is_ordered = self._tells(piece) or conflicting(zeros.run, ones.run)
        parts = list(piece.split(mask)) if is_ordered else [(zeros, 0), (ones, 1)]
        self._leave(piece)
        for part, _ in parts:
            self._enter(part)
        piece.waiter = None
        return parts

    def _place(self, closing: _Closing, piece: Piece, kind: int) -> int:
        """Return `kind` if the piece joins that batch, or where it waits."""
        if kind & (ENTANGLED | BARRIER) and not self._busy[kind & READS].has_room(piece.run):
            self.stirred = True
            return PARKED
        if kind == ENTANGLED:
            due_us = max(piece.submitted_us + closing.age_us, self._pause_until_us)
            if not self._has_come(closing.now_us, due_us):
                return STAYS
        ahead = closing.ahead.get(piece.stream)
        if (
            (piece.growth and self._growing >= self.growth_max)
            or (kind == BARRIER if kind in closing.placed else not self._may_begin(closing, kind))
            or (not self._time_ms and any(op in self.timed for op in operations(piece.run)))
            or (
                (ahead or piece.stream in self._streams)
                and self._streams.must_wait(piece, kind, ahead or {}, tells=self._tells(piece))
            )
        ):
            return STAYS
        entries = closing.entries + count_entries(piece.run)
        commands, size = closing.commands + piece.count, closing.bytes + len(piece.run)
        if entries > MAX_ENTRIES or commands > self.limits.batch_commands or size > self.limits.batch_bytes:
            closing.full, self._again_us = True, closing.now_us
            return STAYS
        closing.entries, closing.commands, closing.bytes = entries, commands, size
        self._growing += piece.growth
        return kind

    def _may_begin(self, closing: _Closing, kind: int) -> bool:
        """True if one more batch of this kind may go. Reads need no credit, so the window bounds them here."""
        if kind & READS:
            return self._open[kind] < self.limits.window
        return self.credit > len(closing.placed.keys() & (0, ENTANGLED, BARRIER))

    def _tells(self, piece: Piece) -> bool:
        found = operations(piece.run)
        return len(found.translate(None, self.telling)) < len(found)

    def _seal(self, pieces: list[Piece], kind: int) -> Outstanding:
        runs = [piece.run for piece in pieces]
        run = merge_runs(runs)
        if self._time_ms and not kind & READS and may_overtake(run):
            run = merge_runs(firm(pieces))
        batch = Batch.of(self.new_name(), run, count_engine_entries(run), self._time_ms, self.version)
        busy = keys_of(run) if kind & (ENTANGLED | BARRIER) else NO_KEYS
        self._busy[kind & READS].enter(busy)
        submitted: dict[int, int] = defaultdict(int)
        for piece in pieces:
            submitted[piece.submitted_us] += piece.count
            piece.is_proposed = True
        self.commands -= sum(submitted.values())
        self.bytes -= sum(map(len, runs))
        outstanding = self.outstanding[batch.name.number] = Outstanding(batch, pieces, kind, busy, submitted)
        self._streams.enter(outstanding)
        self.stirred = True
        self.undecided += 1
        self._open[kind] += 1
        self.credit -= not kind & READS
        return outstanding

    def new_name(self) -> BatchNumber:
        """Return the name of the next batch."""
        self._number += 1
        return BatchNumber(self._me, self._incarnation, self._number)

    def _leave(self, piece: Piece) -> None:
        self.stirred = True
        self.commands -= piece.count
        self.bytes -= len(piece.run)

    # -- outcomes

    def scheduled(self, now_us: int, name: BatchNumber) -> None:
        """Let more batches follow one that the protocol has scheduled, at even intervals."""
        outstanding = self._mine(name)
        if outstanding is not None and outstanding.kind == ENTANGLED and not outstanding.is_scheduled:
            outstanding.is_scheduled = True
            self._freed |= self._busy[0].leave(outstanding.busy, WEIGHT - 1)
            self._pause_until_us = now_us + PAUSE_US * min(self._scheduled, WEIGHT * self.limits.entangled_window)
            self._scheduled += 1

    def decided(self, name: BatchNumber) -> Outstanding | None:
        """Mark a batch as decided and return it, or None if it is not of this replica. Its streams may continue, except
        behind a read that may find an ended key."""
        outstanding = self._mine(name)
        if outstanding is None or outstanding.decided:
            return None
        outstanding.decided = True
        self.stirred = True
        self.undecided -= 1
        return outstanding

    def answered(self, name: BatchNumber) -> Outstanding | None:
        """Forget a batch that was executed or settled and return it, or None if it is not of this replica."""
        outstanding = self._mine(name)
        if outstanding is not None:
            self.decided(name)
            self.stirred = True
            for piece in outstanding.pieces:
                piece.run = b""  # its deadline may be watched for long
                self._growing -= piece.growth
            del self.outstanding[name.number]
            self._streams.leave(outstanding)
            self._open[outstanding.kind] -= 1
            self._scheduled -= outstanding.is_scheduled
            weight = 1 if outstanding.is_scheduled else WEIGHT
            self._freed |= self._busy[outstanding.kind & READS].leave(outstanding.busy, weight)
        return outstanding

    def again(self, piece: Piece, number: int, run: bytes) -> None:
        """Queue a read of an answered piece that got no reply, as this run. It keeps its place in its stream."""
        if piece.waiter is not None:
            self._enqueue(piece.part(run, [number]))
            self._freed = True  # the queue is sorted then
            self.stirred = True
            self.wake_us = min(self.wake_us, piece.submitted_us)

    def _mine(self, name: BatchNumber) -> Outstanding | None:
        if name.origin != self._me or name.incarnation != self._incarnation:
            return None
        return self.outstanding.get(name.number)

    # -- epochs

    def enter(self, me: int, entangled: Callable[[bytes], bytes], *, reads_apart: bool) -> None:
        """Begin an epoch as member `me`. Unanswered batches never execute, so their commands wait again, in order."""
        for outstanding in list(self.outstanding.values()):
            self.answered(outstanding.batch.name)
            first = 0
            for piece in outstanding.pieces:
                if piece.waiter is not None:  # its deadline is still watched
                    piece.run, piece.is_proposed = (
                        cut_run(outstanding.batch.data, first, piece.count, HEADER.size),
                        False,
                    )
                    self._queue.append(piece)
                    self.commands += piece.count
                    self.bytes += len(piece.run)
                first += piece.count
        self._me, self._entangled, self._reads_apart, self.credit = me, entangled, reads_apart, 0
        self.rounds = Rounds(self.limits)
        self.stirred = self._freed = True  # the queue is sorted then

    def reject(self, refusal: Rejected, applies: Callable[[bytes], bool] = bool) -> None:
        """Reject the waiting commands, or the runs that `applies` selects."""
        waiting = sorted((*self._parked, *self._queue), key=lambda piece: piece.place)
        self._parked.clear()
        self._queue.clear()
        for piece in waiting:
            if applies(piece.run):
                self._leave(piece)
                piece.fail(refusal)
            else:
                self._queue.append(piece)

    # -- time

    def expire(self, now_us: int) -> None:
        """Tell commands past their deadline their outcome: rejected if they still wait, unknown if they
        were proposed."""
        deadlines = self._deadlines
        while deadlines and (deadlines[0][0] <= now_us or deadlines[0][2].waiter is None):
            _, _, piece = heapq.heappop(deadlines)
            if not piece.is_proposed:
                piece.fail(Rejected("deadline", "no batch took it in time"))
            else:
                piece.fail(Unknown("proposed, and no result before the deadline"))

    def shut(self) -> None:
        """Tell all waiters what is known of their commands. No more turns will come."""
        self.reject(Rejected("closed", "the replica is shutting down"))
        for outstanding in self.outstanding.values():
            for piece in outstanding.pieces:
                piece.fail(Unknown("proposed, and the replica is shutting down"))
