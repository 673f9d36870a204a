"""The messages of elections and replication in Raft. A slot is a log index."""

from epaxos.command import Payload
from epaxos.messages import (
    BOOL,
    PAYLOAD,
    SLOT,
    TERM,
    Message,
    message,
    wire,
)


@message(32)
class RequestVote(Message):
    """Candidate to all: vote for it in `term`. `pre` only asks whether the receiver would, and changes nothing.
    `transfer` says that the leader asked for this election."""

    term: int = wire(TERM)
    last_index: int = wire(SLOT)
    last_term: int = wire(TERM)
    pre: bool = wire(BOOL)
    transfer: bool = wire(BOOL)


@message(33)
class Vote(Message):
    """Voter to candidate: the vote in `term`. If it is not granted, `term` is the voter's own term."""

    term: int = wire(TERM)
    granted: bool = wire(BOOL)
    pre: bool = wire(BOOL)


@message(34)
class AppendEntries(Message):
    """Leader to follower: the entry after `prev_index`, and the commit index. Without a payload the message is a
    heartbeat, or announces a new commit index. `round` 0 asks for no answer except a refusal."""

    term: int = wire(TERM)
    prev_index: int = wire(SLOT)
    prev_term: int = wire(TERM)
    entry_term: int = wire(TERM)
    payload: Payload | None = wire(PAYLOAD)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(35)
class AppendOK(Message):
    """Follower to leader: the follower's log equals the leader's up to `index`.

    If not `ok`, the follower lacks the leader's entry at `index`, and the logs can agree up to `hint` at most.
    """

    term: int = wire(TERM)
    ok: bool = wire(BOOL)
    index: int = wire(SLOT)
    hint: int = wire(SLOT)
    hint_term: int = wire(TERM)
    round: int = wire(SLOT)
