"""Asks all linked peers for facts that are not replicated, such as the subscribers that each has for a channel.

A *poll* sends one question to each peer, and gathers their answers. It ends once this replica reaches a quorum and
every linked peer has answered. A frozen peer stays linked for seconds, so once a majority has answered, the poll also
ends if the others send nothing for a few round trips. A question or an answer may be lost with its link, or find no
room there, so the question is repeated. At its deadline the poll fails. A frame is the CBOR array
`[number, kind, body]`.
"""

import enum
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Final, NamedTuple

import cbor2
import trio

from epaxos.errors import ProtocolError, Rejected
from epaxos.net.frames import POLL, encode_link_frame, with_checksum
from epaxos.node.peers.roster import Peer, Roster
from epaxos.quorums import quorums
from epaxos.runtime import cbor
from epaxos.runtime.clock import now_us
from epaxos.runtime.signal import Signal

POLLS_MAX: Final = 10_000
"""The most polls of one replica that are under way."""
QUEUE_BYTES: Final = 4 << 20
"""No question or answer is sent if the link's queue would exceed this size, so that polls cannot crowd out batches.
It also bounds the questions of all polls under way."""
ROUND_TRIPS: Final = 3
PAUSE_US: Final = 250_000
"""After a majority has answered, a silent peer gets `ROUND_TRIPS` of its own round trips, and this much for a pause."""
_LOOK_S: Final = 0.05


class _Kind(enum.IntEnum):
    QUESTION = 0
    ANSWER = 1
    REFUSAL = 2


class PollFrame(NamedTuple):
    """A question or an answer."""

    number: int
    kind: int
    body: bytes

    @classmethod
    def decode(cls, data: bytes) -> PollFrame:
        """Return the frame with this content. Raises ProtocolError."""
        try:
            match cbor2.loads(data):
                case [int(number), int(kind), bytes(body)]:
                    return cls(number, kind, body)
        except cbor2.CBORDecodeError:
            pass
        raise ProtocolError("a malformed frame of a poll")


@dataclass(slots=True)
class _Poll:
    question: bytes
    deadline_us: int
    on_end: Callable[[list[bytes] | Rejected], None]
    answers: dict[Peer, bytes] = field(default_factory=dict)
    quiet: tuple[int, int] | None = None
    """Once a majority has answered: the sum of `Peer.reads` of the other peers, and the time since which it is so."""


class Polls:
    """Runs this replica's polls, and answers the polls of its peers."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._polls: dict[int, _Poll] = {}
        self._question_bytes = 0
        self._begun = Signal()
        self._numbers = count(secrets.randbits(62))
        """Numbers the polls. The start is random, so that an answer to an earlier incarnation matches no poll."""
        self.answer: Callable[[bytes], bytes | None] = lambda question: b""
        """Returns this replica's answer, or None if the question asks for too much."""
        self.is_cut_off: Callable[[], bool] = bool
        """Returns True while this replica cannot reach a quorum."""

    def ask(self, question: bytes, deadline_us: int, on_end: Callable[[list[bytes] | Rejected], None]) -> None:
        """Begin a poll. `on_end` gets all answers or an error, possibly at once. It needs `run` and `repeat`."""
        if len(self._polls) >= POLLS_MAX or self._question_bytes + len(question) > QUEUE_BYTES:
            on_end(Rejected("busy", "too many questions wait for the other replicas"))
            return
        number = next(self._numbers)
        self._polls[number] = _Poll(question, deadline_us, on_end)
        self._question_bytes += len(question)
        self._pursue(number)
        self._begun.set()

    async def run(self) -> None:
        """End the polls that wait only for silent peers. Runs until cancelled."""
        while True:
            await self._begun.wait()
            while self._polls:
                await trio.sleep(_LOOK_S)
                for number in [number for number, poll in self._polls.items() if self._has_waited(poll)]:
                    self._end(number, list(self._polls[number].answers.values()))

    def _has_waited(self, poll: _Poll) -> bool:
        """True if a majority has answered, and the others have been silent since. An answer may be behind batches."""
        voters = self._roster.voters(self._roster.newest)
        answered = sum(peer in poll.answers or peer is self._roster.me for peer in voters)
        if not voters or answered < quorums(len(voters)).majority:
            return False
        awaited = self._awaited(poll)
        reads = sum(peer.reads for peer in awaited)
        if poll.quiet is None or poll.quiet[0] != reads:
            poll.quiet = reads, now_us()
        round_trip_us = max((peer.rtt_us or 0 for peer in awaited), default=0)
        return now_us() >= poll.quiet[1] + ROUND_TRIPS * round_trip_us + PAUSE_US

    def on_frame(self, peer: Peer, frame: PollFrame) -> None:
        """Answer a peer's question, or take its answer."""
        if frame.kind == _Kind.QUESTION:
            answer = self.answer(frame.body)
            if answer is None or len(answer) > QUEUE_BYTES:
                _send(peer, frame.number, _Kind.REFUSAL, b"")
            else:
                _send(peer, frame.number, _Kind.ANSWER, answer)
        elif (poll := self._polls.get(frame.number)) is not None:
            poll.answers[peer] = frame.body
            if frame.kind != _Kind.ANSWER:
                refusal = Rejected("too_large", f"the link of {peer.name} has no room for its answer: ask for less")
                self._end(frame.number, refusal)
            elif not (self._awaited(poll) or self.is_cut_off()):
                self._end(frame.number, list(poll.answers.values()))

    def repeat(self) -> None:
        """Ask again where an answer is missing, and end the polls that have no more peer or time to wait for."""
        for number in list(self._polls):
            self._pursue(number)

    def _pursue(self, number: int) -> None:
        poll = self._polls[number]
        awaited = self._awaited(poll)
        if not (awaited or self.is_cut_off()):
            self._end(number, list(poll.answers.values()))
        elif now_us() < poll.deadline_us:
            for peer in awaited:
                _send(peer, number, _Kind.QUESTION, poll.question)
        elif self.is_cut_off():
            self._end(number, Rejected("no_quorum", "no majority of the replicas can be asked"))
        else:
            names = ", ".join(sorted(peer.name for peer in awaited))
            self._end(number, Rejected("deadline", f"no answer from {names}: try again"))

    def _awaited(self, poll: _Poll) -> list[Peer]:
        peers = self._roster.peers.values()
        return [peer for peer in peers if peer.is_linked and peer not in poll.answers]

    def _end(self, number: int, outcome: list[bytes] | Rejected) -> None:
        poll = self._polls.pop(number)
        self._question_bytes -= len(poll.question)
        poll.on_end(outcome)


def _send(peer: Peer, number: int, kind: _Kind, body: bytes) -> None:
    """Queue a frame, unless the link has no room for it."""
    if peer.outbox.queue_bytes + len(body) <= QUEUE_BYTES:
        peer.outbox.put(now_us(), with_checksum(encode_link_frame(POLL, cbor.dumps([number, int(kind), body]))))
