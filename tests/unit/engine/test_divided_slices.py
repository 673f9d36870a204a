"""However admission divides a submission, each command leaves once, and its outcome comes under its own position.

A seed draws submissions that mix new commands, retries, reads and commands without a session. It also draws the reasons
to divide them: hot keys, missing time, new operations, a full disk, little memory, cancels, expired keys, new epochs.
Admission, `Retries`, the session table and `Replies` are real. The protocol and the state machine are played here.
"""

import traceback
from collections import Counter
from dataclasses import replace
from itertools import islice
from random import Random
from types import SimpleNamespace

from hypothesis import Phase, given, settings, strategies as st

from epaxos.command import HEADER, READ, Entry
from epaxos.engine.apply.replies import Replies
from epaxos.engine.batching.admission import Admission
from epaxos.engine.batching.context import Context
from epaxos.engine.batching.memory.headroom import LARGE_BYTES, MEASURED_BYTES
from epaxos.engine.batching.retries import Retries
from epaxos.engine.batching.slices import CommandSlice
from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.sessions.stamps import (
    CopyOf,
    NumberUsed,
    Opening,
    SessionId,
    Stamp,
    fingerprint_of,
    stamp_of,
    stamped,
)
from epaxos.engine.submission import Cancel, Limits, Submit, SubmitCoalesced, SubmitSingly
from epaxos.errors import Rejected, Unknown
from epaxos.machines.interface import MemoryUse, OpTable
from epaxos.packing import pack_commands, unpack_commands
from epaxos.storage.identity import OLDEST_VERSION
from tests.support.cases import examples

WRITE, GET, TIMED, NEW, PUBLISH, LARGE, HUGE = range(1, 8)
GROWTH_BYTES = {LARGE: LARGE_BYTES, HUGE: MEASURED_BYTES}
KEYS = [b"a", b"b", b"c", b"d"]
SESSIONS = [SessionId(1, 1, number) for number in (1, 2)]
FAR_US = 10**12


def tag_of(command):
    """Return the payload that names a command and all its retries. It is also the command's result."""
    return command[0].payload


class Submission:
    """One submission, and its waiter."""

    def __init__(self, commands, kind, connection_id, deadline_us):
        self.commands = commands
        self.submit = kind(self, connection_id, pack_commands(bytes(16), commands), len(commands), deadline_us)
        self.outcomes = {}
        self.cancelled = set()
        self.withdrawn = set()
        """The positions that were cancelled before any batch had them."""
        self.proposed = set()
        self.executed = set()

    def reply(self, first, count, data):
        assert count == 1 or not self.submit.singly
        assert data == b"".join(map(tag_of, self.commands[first : first + count])), "the reply of other commands"
        self._settle(first, count, data)

    def fail(self, first, count, error):
        self._settle(first, count, error)

    def _settle(self, first, count, outcome):
        assert 0 <= first < first + count <= len(self.commands)
        for position in range(first, first + count):
            assert position not in self.outcomes, f"a second outcome: {outcome!r} after {self.outcomes[position]!r}"
            self.outcomes[position] = outcome


class Machine(MemoryUse):
    """Plays the applier. A read of an `expired` key gets no reply, until it comes again as a write."""

    def __init__(self, sessions):
        self.sessions = sessions
        self.expired = set()
        self.effects = []
        """The tags of the commands that have taken effect, in order."""
        self.unanswered = []
        self.expiry = SimpleNamespace(has_expires=lambda: bool(self.expired))

    def growth(self, packed):
        return sum(GROWTH_BYTES.get(each[0].op, 0) for each in unpack_commands(packed))

    def apply_judged(self, batch):
        return [self._run(command) for command in unpack_commands(batch.data, HEADER.size)]

    def apply(self, batch, counts):
        results = iter(self.apply_judged(batch))
        self.unanswered = []
        replies = []
        for span, count in enumerate(counts):
            data = b""
            for at, result in enumerate(islice(results, count)):
                if result is None:
                    self.unanswered.append(SimpleNamespace(span=span, at=at, offset=len(data)))
                else:
                    data += result
            replies.append(data)
        return replies

    read = apply

    def _run(self, command):
        if command[0].flags & READ and any(entry.key in self.expired for entry in command):
            return None
        if stamp := stamp_of(command):
            if (outcome := self.sessions.judge(stamp)) is not None:
                return outcome
            self.sessions.keep(stamp, tag_of(command))
        self.effects.append(tag_of(command))
        return tag_of(command)


class Run:
    """The admission of one replica, under random steps."""

    def __init__(self, seed):
        self.rng = rng = Random(seed)
        self.now_us = 0
        self.time_ms = rng.choice([0, 1])
        self.hot = set()
        self.leased = set()
        self.submissions = []
        self.stamped = []
        self.decided = []
        """The batches that wait to execute, in their order."""
        self.members = {}
        """For each batch, the submission and the position of each of its commands."""
        self.tags = iter(range(1, 10_000))
        self.ops = [WRITE, WRITE, WRITE, *rng.sample([GET, GET, TIMED, NEW, PUBLISH, LARGE, HUGE], rng.randint(1, 5))]
        self.session_share = rng.choice([0, 0.6, 0.6, 0.9])

        sessions = Sessions()
        for session in SESSIONS:
            sessions.open(Opening(session, fifo=False))
        limits = Limits.of(
            batch_commands=rng.choice([8, 100]),
            batch_inflight=rng.choice([1, 64]),
            entangled_window=rng.choice([1, 4]),
            mixed_commands=rng.choice([2, 100]),
        )
        context = Context(
            contended=lambda packed: bytes(self._touches(self.hot, packed)),
            reads_apart=rng.random() < 0.5,
            leaseholders=lambda packed: int(any(self._touches(self.leased, packed))),
            ops=OpTable(since={NEW: OLDEST_VERSION + 1}, timed=(TIMED,), notifying=bytes([PUBLISH])),
        )
        self.admission = Admission(me=1, incarnation=1, limits=limits, context=context)
        self.queue = self.admission.queue
        self.in_flight = self.admission.in_flight
        retries = Retries(sessions, self.in_flight, is_idle=lambda session: rng.random() < 0.1)
        self.queue.adopt(replace(context, sift_retries=retries.sift, holds_retry=retries.holds))
        self.admission.headroom.share_bytes = 4 * LARGE_BYTES
        self.admission.headroom.gauge.on_own(0)
        self.credit = rng.choice([1, 3, 100])
        self.in_flight.grant(self.credit)
        self.machine = self.admission.headroom.memory_use = Machine(sessions)
        self.replies = Replies(self.queue, self.machine)

    @staticmethod
    def _touches(keys, packed):
        return [any(entry.key in keys for entry in command) for command in unpack_commands(packed)]

    def _some_keys(self):
        return set(self.rng.sample(KEYS, self.rng.choice([0, 1, 1, 2])))

    def _command(self, keys_max, ops):
        rng = self.rng
        op = rng.choice(ops)
        has_session = op != GET and rng.random() < self.session_share
        retries = [each for each in self.stamped[-8:] if len(each) <= keys_max + 1]
        if has_session and retries and rng.random() < 0.4:
            return rng.choice(retries)
        number = next(self.tags)
        keys = rng.sample(KEYS, rng.choice([1, 1, keys_max]))
        command = tuple(Entry(op, READ if op == GET else 0, key, b"<%d>" % number) for key in keys)
        if has_session:
            stamp = Stamp(rng.choice(SESSIONS), number, 0)
            if retries and rng.random() < 0.1:  # a faulty program gives the number of an earlier command to this one
                stamp = stamp_of(rng.choice(retries))._replace(fifo=rng.random() < 0.3)
            fingerprint = b"" if stamp.fifo else fingerprint_of(tag_of(command))
            command = stamped(command, stamp._replace(fingerprint=fingerprint, copy_of=CopyOf.SAME))
            self.stamped.append(command)
        return command

    # -- the steps

    def submit(self):
        rng = self.rng
        kind = rng.choice([Submit, Submit, SubmitSingly, SubmitCoalesced])
        ops = [GET] if rng.random() < 0.15 else self.ops
        commands = [self._command(1 if kind.is_coalesced else 2, ops) for _ in range(rng.randint(1, 8))]
        connection_id = 10 + len(self.submissions) if kind.is_coalesced else rng.randint(1, 3)
        deadline_us = self.now_us + 3_000 if rng.random() < 0.15 else FAR_US
        submission = Submission(commands, kind, connection_id, deadline_us)
        submission.refusal = Rejected("no_room", "the disk is full") if rng.random() < 0.1 else None
        self.submissions.append(submission)
        self.queue.submit(self.now_us, submission.submit, writes=submission.refusal)

    def cancel(self):
        waiting = [slice_.waiter for slice_ in self.queue.slices if slice_.waiter is not None]
        submission = self.rng.choice([*waiting, self.submissions[-1]])
        position = self.rng.choice([None, self.rng.randrange(len(submission.commands))])
        positions = set(range(len(submission.commands))) if position is None else {position}
        submission.cancelled |= positions
        submission.withdrawn |= positions - submission.proposed
        self.admission.cancel([Cancel(submission, position)])

    def decide(self):
        """Decide some batch. A batch of reads has its quorum instead, and is answered as far as it can be."""
        if batches := [each for each in self.in_flight.batches.values() if not each.decided]:
            proposed = self.rng.choice(batches)
            self.in_flight.decided(proposed.batch.name)
            if not proposed.read:
                self.decided.append(proposed)

    def execute(self):
        if self.decided:
            proposed = self.decided.pop(0)
            for submission, position in self.members[proposed.batch.name]:
                if submission.commands[position][0].op != GET:
                    assert position not in submission.executed, "a command has left twice"
                    submission.executed.add(position)
            self.in_flight.answered(proposed.batch.name)
            self.in_flight.grant(1)
            self.replies.apply(proposed, proposed.batch)

    def enter_epoch(self):
        self.decided.clear()
        self.leased = self._some_keys() if self.rng.random() < 0.3 else set()
        self.admission.enter(1)
        self.in_flight.grant(self.credit)

    def change_state(self):
        self.hot = self._some_keys()
        self.machine.expired = self._some_keys()
        self.time_ms = self.rng.choice([0, 1, 1])
        self.queue.touch()

    def wait(self):
        self.now_us += self.rng.choice([100, 2_000])

    def end_turn(self):
        """Serve reads, and make a pass if the queue asks for one, as the engine does."""
        for proposed in [each for each in self.in_flight.batches.values() if each.read and each.decided]:
            if served := self.in_flight.serve(proposed):
                self.replies.read(served)
        if self.queue.dirty or self.queue.wake_us <= self.now_us:
            self._expire()
            for proposed in self.admission.close(self.now_us, self.time_ms):
                self._check_batch(proposed)
        self.admission.headroom.on_measured()
        waiting = [*self.queue.slices, *self.queue.parked]
        assert self.queue.commands == sum(slice_.count for slice_ in waiting)
        assert self.queue.bytes == sum(len(slice_.packed) for slice_ in waiting)

    # -- the property

    def _expire(self):
        """Let deadlines pass. A retry must not be called rejected while its earlier copy may take effect."""
        held = [(each.waiter, each.numbers[0]) for each in self.queue.slices if each.earlier_copy and each.waiter]
        self.queue.expire(self.now_us)
        assert not any(isinstance(submission.outcomes.get(position), Rejected) for submission, position in held)

    def _check_batch(self, proposed):
        members = [(slice_.waiter, position) for slice_ in proposed.slices for position in slice_.numbers]
        commands = unpack_commands(proposed.batch.data, HEADER.size)
        for (submission, position), command in zip(members, commands, strict=True):
            assert tag_of(command) == tag_of(submission.commands[position]), "a command has another's position"
            assert position not in submission.outcomes and position not in submission.withdrawn
            assert command[0].op != NEW and (command[0].op != TIMED or self.time_ms)
            submission.proposed.add(position)
        self.members[proposed.batch.name] = members

    def _check_outcome(self, submission, position):
        command = submission.commands[position]
        outcome = submission.outcomes.get(position)
        op = command[0].op
        if outcome is None:
            assert position in submission.cancelled, "a command has no outcome"
        elif isinstance(outcome, bytes):
            assert op == GET or self.machine.effects.count(tag_of(command)) == 1
            assert op == GET or submission.refusal is None
        elif isinstance(outcome, Unknown):
            assert submission.submit.deadline_us != FAR_US
        elif isinstance(outcome, NumberUsed) or outcome.reason == "malformed":
            assert tag_of(command) not in self.machine.effects
        else:
            assert position not in submission.executed, "a rejected command has executed"
            has_cause = {
                "too_new": op == NEW,
                "no_memory": op == HUGE,
                "no_room": outcome is submission.refusal and op != GET,
                "deadline": submission.submit.deadline_us != FAR_US,
            }
            assert has_cause[outcome.reason]

    def _check_order(self):
        """Check that no write took effect before an earlier, answered write of its connection on the same key.

        A command that is submitted several times may take effect through another connection, so only it may be early.
        """
        copies = Counter(tag_of(command) for submission in self.submissions for command in submission.commands)
        newest = {}
        for submission in self.submissions:
            for position, command in enumerate(submission.commands):
                is_answered = isinstance(submission.outcomes.get(position), bytes)
                if not is_answered or command[0].op == GET or submission.submit.is_coalesced:
                    continue
                rank = self.machine.effects.index(tag_of(command))
                for key in {entry.key for entry in command}.intersection(KEYS):
                    before = newest.get((submission.submit.stream, key), -1)
                    assert before < rank or copies[tag_of(command)] > 1, "a write was overtaken"
                    newest[submission.submit.stream, key] = max(before, rank)

    def _drain(self):
        """Give the time, and decide and execute until admission has no more work."""
        self.time_ms = 1
        self.queue.touch()
        for _ in range(1_000):
            self.end_turn()
            if not (self.in_flight.batches or self.queue.dirty or self.queue.wake_us < FAR_US):
                return
            self.decide()
            self.execute()
            self.wait()
        raise AssertionError("admission never comes to rest")

    def play(self):
        steps = [self.submit, self.decide, self.execute, self.wait, self.change_state, self.cancel, self.enter_epoch]
        self.change_state()
        self.submit()
        turns_per_step = self.rng.choice([0.3, 0.6, 0.9])
        for step in self.rng.choices(steps, weights=[6, 6, 6, 3, 2, 2, 1], k=35):
            if self.rng.random() < turns_per_step:
                self.end_turn()
            step()
        self._drain()
        for submission in self.submissions:
            for position in range(len(submission.commands)):
                self._check_outcome(submission, position)
        self._check_order()
        assert not self.queue.commands and not self.queue.connections and not self.in_flight.connections
        assert self.in_flight.undecided == self.in_flight.undecided_commands == self.in_flight.growing == 0


@settings(max_examples=examples(300), phases=[Phase.generate])  # a smaller seed is no simpler
@given(st.integers(min_value=0))
def test_each_command_of_a_divided_submission_leaves_once_under_its_own_position(seed: int) -> None:
    Run(seed).play()


def test_the_random_steps_reach_every_reason_to_divide_a_slice(monkeypatch) -> None:
    callers = set()
    part = CommandSlice.part

    def watched(slice_, packed, numbers):
        callers.update(frame.f_code.co_qualname for frame, _ in islice(traceback.walk_stack(None), 6))
        return part(slice_, packed, numbers)

    monkeypatch.setattr(CommandSlice, "part", watched)
    for seed in range(40):
        Run(seed).play()
    assert callers >= {
        *("Retries.sift", "Queue.submit", "Queue._enqueue", "Queue.rejoin", "Headroom._halve", "Headroom._reject"),
        *("Admission._without", "Admission._parts", "Admission._place_untimed"),
        *("Replies._deliver", "Replies._answer_partly"),
    }
