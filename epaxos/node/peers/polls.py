"""Asks all linked peers for facts that are not replicated, such as the subscribers that each has for a channel.

A *poll* sends one question to each peer, and gathers their answers. Nothing is stored, and nothing is sent again. A
poll with a missing answer fails, since its result would be silently incomplete. A frame is the CBOR array `[number,
kind, body]`.
"""

import enum
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Final, NamedTuple

import cbor2

from epaxos.errors import ProtocolError, Rejected
from epaxos.net.frames import POLL, encode_link_frame, with_checksum
from epaxos.node.peers.roster import Peer, Roster
from epaxos.runtime import cbor
from epaxos.runtime.clock import now_us

SINCE: Final = 13
"""A peer that does not know this cluster version is not asked: it would close its link."""
POLLS_MAX: Final = 10_000
"""The most polls of one replica that are under way."""
QUEUE_BYTES: Final = 4 << 20
"""No question or answer is sent if the link's queue would exceed this size, so that polls cannot crowd out batches."""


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
    awaited: set[Peer]
    deadline_us: int
    on_end: Callable[[list[bytes] | Rejected], None]
    answers: list[bytes] = field(default_factory=list)


class Polls:
    """Runs this replica's polls, and answers the polls of its peers."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._polls: dict[int, _Poll] = {}
        self._numbers = count(secrets.randbits(62))
        """Numbers the polls. The start is random, so that an answer to an earlier incarnation matches no poll."""
        self.answer: Callable[[bytes], bytes | None] = lambda question: b""
        """Returns this replica's answer, or None if the question asks for too much."""

    def ask(self, question: bytes, deadline_us: int, on_end: Callable[[list[bytes] | Rejected], None]) -> None:
        """Begin a poll. `on_end` gets all answers or an error, possibly at once. Call `expire` regularly."""
        peers = {peer for peer in self._roster.peers.values() if peer.is_linked and peer.newest >= SINCE}
        number = next(self._numbers)
        if not peers:
            on_end([])
        elif len(self._polls) >= POLLS_MAX or not all(_send(peer, number, _Kind.QUESTION, question) for peer in peers):
            on_end(Rejected("busy", "the links to the other replicas have no room for the question"))
        else:
            self._polls[number] = _Poll(peers, deadline_us, on_end)

    def on_frame(self, peer: Peer, frame: PollFrame) -> None:
        """Answer a peer's question, or take its answer."""
        if frame.kind == _Kind.QUESTION:
            answer = self.answer(frame.body)
            if answer is None or not _send(peer, frame.number, _Kind.ANSWER, answer):
                peer.outbox.put(now_us(), _encode(frame.number, _Kind.REFUSAL, b""))
        elif (poll := self._polls.get(frame.number)) is not None and peer in poll.awaited:
            poll.awaited.remove(peer)
            poll.answers.append(frame.body)
            if frame.kind != _Kind.ANSWER:
                refusal = Rejected("too_large", f"the link of {peer.name} has no room for its answer: ask for less")
                self._polls.pop(frame.number).on_end(refusal)
            elif not poll.awaited:
                self._polls.pop(frame.number).on_end(poll.answers)

    def expire(self) -> None:
        """Fail the polls that are past their deadline, or that await a peer whose link has ended."""
        for number, poll in list(self._polls.items()):
            if poll.deadline_us <= now_us() or not all(peer.is_linked for peer in poll.awaited):
                names = ", ".join(sorted(peer.name for peer in poll.awaited))
                self._polls.pop(number).on_end(Rejected("deadline", f"no answer from {names}: try again"))


def _send(peer: Peer, number: int, kind: _Kind, body: bytes) -> bool:
    """Queue a frame. Return False if the link has no room for it."""
    has_room = peer.outbox.queue_bytes + len(body) <= QUEUE_BYTES
    if has_room:
        peer.outbox.put(now_us(), _encode(number, kind, body))
    return has_room


def _encode(number: int, kind: _Kind, body: bytes) -> bytes:
    return with_checksum(encode_link_frame(POLL, cbor.dumps([number, int(kind), body])))
