"""The messages of both phases of Multi-Paxos. A slot is a log index."""

from epaxos.command import Payload
from epaxos.messages import BALLOT, BOOL, NUMBER, PAYLOAD, SLOT, Message, message, wire


@message(64)
class Prepare(Message):
    """Phase 1a, proposer to all: promise `ballot` for all slots, and report votes from slot `first` on.

    If `first` is 0, no votes are wanted. `heard` counts the reports so far, as a sign of progress. `transfer` says that
    the leader asked for this ballot.
    """

    ballot: int = wire(BALLOT)
    first: int = wire(SLOT)
    heard: int = wire(NUMBER)
    transfer: bool = wire(BOOL)


@message(65)
class Promise(Message):
    """Phase 1b, acceptor to proposer: the acceptor's next vote from slot `first` on.

    The vote is for `slot`, and was cast in ballot `voted`. Without a payload there is no further vote. After a message
    that `pauses`, the proposer asks for the rest.
    """

    ballot: int = wire(BALLOT)
    first: int = wire(SLOT)
    slot: int = wire(SLOT, default=0)
    voted: int = wire(BALLOT, default=0)
    payload: Payload | None = wire(PAYLOAD, default=None)
    pauses: bool = wire(BOOL, default=False)


@message(66)
class Preempted(Message):
    """Acceptor to the proposer of a lower ballot: the acceptor has promised `ballot`."""

    ballot: int = wire(BALLOT)


@message(67)
class Accept(Message):
    """Phase 2a, leader to acceptor: vote for this payload in `slot`. All slots up to `commit` are chosen."""

    ballot: int = wire(BALLOT)
    slot: int = wire(SLOT)
    payload: Payload = wire(PAYLOAD)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(68)
class Accepted(Message):
    """Phase 2b, acceptor to leader: the leader's payloads are on disk in `slot`, and in all slots up to `upto`."""

    ballot: int = wire(BALLOT)
    slot: int = wire(SLOT)
    upto: int = wire(SLOT)
    round: int = wire(SLOT)


@message(69)
class Chosen(Message):
    """Leader to acceptor, also as a heartbeat: all slots up to `commit` are chosen, and those up to `sent` were sent.
    An acceptor that lacks a sent slot answers Missing. Any other answers Accepted, unless `round` is 0: such a message
    only announces a commit."""

    ballot: int = wire(BALLOT)
    sent: int = wire(SLOT)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(70)
class Missing(Message):
    """Acceptor to leader: the acceptor lacks the slot after `upto`."""

    ballot: int = wire(BALLOT)
    upto: int = wire(SLOT)
