"""A distant replica that has just restarted defers its answers to immediate PreAccepts (E7).

Say that A restarts with a hundred reserved slots to recover. Each of its answers names those slots (E3). B's next write
would miss the fast path for that, and then wait for A's recovery. Without A's answer, the other peers decide the write
sooner. So A keeps the PreAccept until its slots are decided and B has heard so. By then the write is usually decided.

A's own batches would name those slots too, and hold up the writes of their keys at all sites. So `protocol` pauses them
while `is_recovering`.

All that only delays messages, so it cannot affect safety.
"""

from typing import Final

from epaxos.ids import InstanceId
from epaxos.protocols.epaxos import acceptor
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.messages import PreAccept
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import SetTimer

DEFERRAL: Final = "deferral"
"""The timer at which the peers have learned the decisions of the reserved slots, and this replica answers again."""


class Deferral:
    """The PreAccepts that one replica has put off since its start."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.is_active = False
        self.deferred: dict[InstanceId, PreAccept] = {}
        """At most `window` messages. Further ones are answered at once."""

    def copy(self, state: State) -> Deferral:
        """Return an independent copy that works on `state`."""
        clone = Deferral(state)
        clone.is_active = self.is_active
        clone.deferred = self.deferred.copy()
        return clone

    def start(self, reserved_slots: int) -> None:
        """Begin to defer if a distant reservation has left this many slots without a record.

        No round trip is measured yet, but a near replica reserves fewer slots, and recovers them within milliseconds.
        """
        self.is_active = reserved_slots > self.state.limits.reserved_slots

    @property
    def is_recovering(self) -> bool:
        """True while slots of that reservation are undecided here."""
        state = self.state
        return self.is_active and state.decided.low[state.me] < state.reserved[state.me]

    def defers(self, message: PreAccept) -> bool:
        """Keep the message and return True, unless a peer is taken for dead: the others may then be too few."""
        state = self.state
        if state.peers.gone or message.id in state.decided or len(self.deferred) >= state.window:
            return False
        state.know(state.touch(message.id), message.payload)  # so that Accept and Commit need not carry the batch
        self.deferred[message.id] = message
        return True

    def on_own_decision(self, id_: InstanceId) -> None:
        """Set the timer if this was the last undecided slot that the replica had reserved."""
        state = self.state
        if id_.slot <= state.reserved[state.me] and not self.is_recovering:
            state.effects.append(SetTimer(timer=DEFERRAL, at_us=state.now.mono_us + state.peers.round_trip_us))

    def end(self) -> None:
        """Stop deferring, and answer the PreAccepts of instances that have not moved on without this replica."""
        state = self.state
        for id_, message in self.deferred.items():
            instance = state.live.get(id_)
            if instance is not None and instance.phase is Phase.INIT and not instance.bal:
                acceptor.on_preaccept(state, id_.lane, message)
        self.is_active = False
        self.deferred = {}
