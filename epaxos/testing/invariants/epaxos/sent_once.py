"""A large batch crosses a live link once (R5, R10)."""

from collections import defaultdict
from collections.abc import Hashable
from itertools import count

from epaxos.command import Batch
from epaxos.ids import Ballot, InstanceId, ReplicaId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.protocols.epaxos.echo import ECHO_REQUEST
from epaxos.protocols.epaxos.messages import (
    Accept,
    Commit,
    CommitQuery,
    HighestSlots,
    HighestSlotsOK,
    PreAccept,
    RecoverOK,
)
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import Effect, Event, PeerUp, Protocol, Receive, Send
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class _Link:
    """What one incarnation has sent to one peer. Moments are numbers that grow with each message."""

    def __init__(self) -> None:
        self.cleared = 0
        """The moment of the newest connection, or of the last echo request that was answered."""
        self.requests: dict[int, int] = {}
        """The moment of each echo request, by its number."""
        self.carried: dict[Hashable, int] = {}
        """The moment at which each batch last left."""
        self.skipped: set[InstanceId] = set()
        """The ids whose thrifty PreAccept left this peer out. It gets their batch with Accept, and with Commit."""
        self.answered: set[tuple[InstanceId, Ballot]] = set()
        """The id and ballot of each RecoverOK."""


class SingleCopy(Invariant):
    """PreAccept, Accept and Commit carry a batch again only on a new connection, or after the echo of a later request.

    That holds whatever is lost. Only the first Accept of a recovery may repeat a batch, and R6 bounds those. The
    first answer to Recover has no large batch.
    """

    name = "single_copy"
    reason = "Copies of queued batches keep a full link full, so a short overload would last as long as the load."
    inside = True
    steps = (PeerUp, Receive, Send)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._links: dict[tuple[Incarnation, ReplicaId], _Link] = defaultdict(_Link)
        self._moments = count(1)

    def stepped(self, incarnation: Incarnation, protocol: Protocol, what: Event | Effect) -> None:
        match what:
            case PeerUp(peer=peer) | Receive(peer=peer, message=CommitQuery(fresh=True)):
                self._links[incarnation, peer].cleared = next(self._moments)
            case Receive(peer=peer, message=HighestSlotsOK() as echo) if echo.incarnation == ECHO_REQUEST:
                link = self._links[incarnation, peer]
                answered = (at for number, at in link.requests.items() if number <= echo.number)
                link.cleared = max([link.cleared, *answered])
            case Send(peers=(peer,), message=HighestSlots() as request) if request.incarnation == ECHO_REQUEST:
                self._links[incarnation, peer].requests[request.number] = next(self._moments)
            case Send(peers=peers, message=PreAccept() | Accept() | Commit() as message):
                if isinstance(protocol, EPaxos) and _applies(protocol.state, message):
                    self._carry(incarnation, protocol.state, peers, message)
            case Send(peers=(peer,), message=RecoverOK() as answer) if isinstance(protocol, EPaxos):
                self._answer(incarnation, protocol.state, self._links[incarnation, peer], answer)

    def _answer(self, incarnation: Incarnation, state: State, link: _Link, answer: RecoverOK) -> None:
        """After a restart, an earlier incarnation may have given the first answer."""
        is_first = incarnation.number == 1 and (answer.id, answer.ballot) not in link.answered
        if is_first and state.echoes.exceeds_repeated_bytes(answer.payload):
            raise self.no(f"{incarnation} answers the first Recover of {answer.id} with its batch")
        link.answered.add((answer.id, answer.ballot))

    def _carry(
        self, incarnation: Incarnation, state: State, peers: tuple[ReplicaId, ...], message: PreAccept | Accept | Commit
    ) -> None:
        id_, instance = message.id, state.live.get(message.id)
        for peer in instance.leading.skipped if instance and instance.leading else ():
            self._links[incarnation, peer].skipped.add(id_)
        key = (id_, message.ballot) if isinstance(message, Accept) and message.ballot else id_
        for peer in set(peers) - state.peers.suspected:
            link = self._links[incarnation, peer]
            if key in link.carried and id_ not in link.skipped and link.carried[key] > link.cleared:
                name = type(message).__name__
                raise self.no(f"{incarnation} sends {peer} the batch of {id_} again, in {name}, without an echo")
            link.carried[key] = next(self._moments)


def _applies(state: State, message: PreAccept | Accept | Commit) -> bool:
    """True for a large batch, unless the replica remembers too little."""
    if not isinstance(message.payload, Batch) or len(message.payload.data) <= state.limits.repeated_bytes:
        return False
    return state.limits.remembered_answers >= INTERNAL_LIMITS.remembered_answers
