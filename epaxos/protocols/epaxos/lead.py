"""The coordinator: submit, the fast path, the slow path, and proposing again what became a NOP.

docs/explanation/protocol.md says what must be durable before what.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import reduce
from typing import Final

from epaxos.command import Batch
from epaxos.errors import Rejected
from epaxos.ids import EPOCH, BatchNumber, InstanceId, ReplicaId, join
from epaxos.protocols.epaxos import vote
from epaxos.protocols.epaxos.messages import PreAccept, PreAcceptOK
from epaxos.protocols.epaxos.state import Instance, Leading, Own, Phase, State
from epaxos.protocols.interface import Credit, SetTimer, Settle

HOLD_US: Final = 10_000_000
"""The longest time for which a replica that catches up starts no new instances."""
REPEATED_BYTES_MAX: Final = 512
"""The largest batch that a Commit repeats for a peer whose answer to PreAccept is still on its way. Repeating a larger
one would double the traffic to every replica outside the quorum. A peer that lacks the batch queries it."""


class Lead:
    """The coordinator of this replica's own lane."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.next_slot = 1
        self.fast = 0
        self.slow = 0
        self.resubmitted = 0
        self.open: dict[InstanceId, None] = {}
        """Own undecided ids, oldest first."""
        self._unexecuted: set[InstanceId] = set()
        """Own ids that were sent, in any life, and have not executed here: at most the window (I19)."""
        self._granted = 0
        """Batches that the engine may still propose."""
        self._held_us: int | None = None
        """Since when this replica starts no new instances, or None."""
        self._again: deque[tuple[Batch, int]] = deque()
        self._deadlines: dict[BatchNumber, int] = {}

    def copy(self, state: State) -> Lead:
        """Return the same role over the copy of its state."""
        twin = Lead(state)
        twin.next_slot, twin.open = self.next_slot, self.open.copy()
        twin.fast, twin.slow, twin.resubmitted = self.fast, self.slow, self.resubmitted
        twin._unexecuted, twin._granted, twin._held_us = self._unexecuted.copy(), self._granted, self._held_us
        twin._again, twin._deadlines = self._again.copy(), self._deadlines.copy()
        return twin

    # -- submit

    def start(self, unexecuted: Iterable[InstanceId]) -> None:
        """Continue the lane behind its last slot in the log. What earlier lives submitted counts in the window."""
        self.next_slot = self.state.highest[self.state.me] + 1
        self._unexecuted.update(unexecuted)
        self._grant()

    def _grant(self) -> None:
        """Grant as many batches as the window has room for. Take credit back if the window became smaller."""
        room = 0 if self._is_held() else max(0, self.state.window - len(self._unexecuted))
        if room != self._granted:
            self.state.effects.append(Credit(n=room - self._granted))
            self._granted = room

    @property
    def waits(self) -> bool:
        """True if this replica starts no new instances until it has caught up."""
        return self._held_us is not None

    def hold(self, behind: bool) -> None:
        """Start no new instances while this replica is `behind`, for at most `HOLD_US`.

        It has thousands of old decisions to learn before it can answer or execute anything new. All other replicas
        would wait for its commands on keys that they write as well.
        """
        if behind and self._held_us is None:
            self._held_us = self.state.now.mono_us
        elif not behind:
            if self._held_us is None:
                return
            self._held_us = None
        self._grant()

    def _is_held(self) -> bool:
        return self._held_us is not None and self.state.now.mono_us - self._held_us < HOLD_US

    def propose(self, batch: Batch, deadline_us: int) -> None:
        """Submit a batch under the credit that was granted."""
        self._granted -= 1
        self._submit(batch, deadline_us)

    def _submit(self, batch: Batch, deadline_us: int) -> None:
        """Start a new instance for `batch`. It is logged before it is sent (S38)."""
        state = self.state
        id_ = self._fresh_id()
        self._unexecuted.add(id_)
        self._deadlines[batch.name] = deadline_us
        instance = state.touch(id_)
        instance.phase = Phase.PRE
        instance.init_dep = instance.dep = instance.ack_dep = join(state.index.lead(id_, batch), state.floor)
        state.know(instance, batch)
        instance.lead = Leading(deadline_us=deadline_us, sent_us=state.now.mono_us)
        self.open[id_] = None
        mark = state.save(instance)
        state.due.append((mark, id_, Own.ACK, 0))
        state.send(state.others, self._preaccept(instance))

    def _fresh_id(self) -> InstanceId:
        """Return the next unused slot of the own lane. A slot that others have recovered as a gap is used up (S19)."""
        state = self.state
        while True:
            id_ = InstanceId(EPOCH, self.next_slot, state.me)
            self.next_slot += 1
            if id_ not in state.live and id_ not in state.executed:
                return id_

    @staticmethod
    def _preaccept(instance: Instance) -> PreAccept:
        assert instance.batch is not None and instance.init_dep is not None
        return PreAccept(id=instance.id, payload=instance.batch, init_dep=instance.init_dep)

    # -- the two paths

    def own_ack_durable(self, instance: Instance) -> None:
        """Count this replica's own answer, now that its record is on disk."""
        leading = instance.lead
        if leading is not None and instance.ack_dep is not None:
            leading.acks[self.state.me] = instance.ack_dep
            leading.sent_us = self.state.now.mono_us  # the gate has held PreAccept back until now
            self._check(instance, leading)

    def on_preaccept_ok(self, peer: ReplicaId, message: PreAcceptOK) -> None:
        """Count an answer to PreAccept. Only the incarnation that submitted the instance counts answers, at
        ballot 0."""
        instance = self.state.live.get(message.id)
        if instance is None or instance.lead is None:
            return
        instance.lead.holders.add(peer)
        instance.lead.acks[peer] = message.dep
        self._check(instance, instance.lead)

    def hurry(self, id_: InstanceId) -> None:
        """Stop waiting for a fast quorum: T_fast has passed."""
        instance = self.state.live.get(id_)
        if instance is not None and instance.lead is not None:
            instance.lead.hurry = True
            self._check(instance, instance.lead)

    def _check(self, instance: Instance, leading: Leading) -> None:
        """Decide fast if n − e replicas agree with initDep. Go slow once that is impossible or too late.

        The slow path starts as soon as the nearest fast quorum has answered and disagrees. It then takes one more round
        trip to the nearest majority. Waiting for replicas farther away would only be slower.
        """
        state = self.state
        if instance.phase is not Phase.PRE or not leading.lead0 or instance.bal or state.me not in leading.acks:
            return
        quorums = state.quorums
        acks = len(leading.acks)
        agree = sum(dep == instance.init_dep for dep in leading.acks.values())
        if agree >= quorums.fast:
            self._decide_fast(instance)
        elif acks >= quorums.slow and (acks >= quorums.fast or acks - agree > quorums.e or leading.hurry):
            self._go_slow(instance, leading)
        elif acks >= quorums.slow and not leading.timed:
            leading.timed = True
            state.effects.append(SetTimer(timer=("fast", instance.id), at_us=self._t_fast_us(leading)))

    def _t_fast_us(self, leading: Leading) -> int:
        """Return when the farthest member of the fast quorum should have answered, with a margin."""
        nearest = sorted(self.state.peers.rtt_us[p] or self.state.retry_us for p in self.state.others)
        farthest = nearest[self.state.quorums.fast - 2]
        return max(self.state.now.mono_us, leading.sent_us + farthest + farthest // 4) + 1_000

    def _decide_fast(self, instance: Instance) -> None:
        assert instance.batch is not None and instance.init_dep is not None
        self.state.commit(instance, instance.batch, instance.init_dep, fast=True)
        self.spread(instance, patient=True)
        self.settled(instance, fast=True)

    def _go_slow(self, instance: Instance, leading: Leading) -> None:
        """Send Accept at ballot 0 for the union of the answers. This closes the fast path (I6)."""
        assert instance.batch is not None
        vote.propose(self.state, instance, 0, instance.batch, reduce(join, leading.acks.values()))

    def spread(self, instance: Instance, *, patient: bool = False) -> None:
        """Send the decision to all peers, without the payload to those that hold it."""
        holders = instance.lead.holders if instance.lead is not None else frozenset()
        if instance.lead is not None and instance.batch is not None and len(instance.batch.data) > REPEATED_BYTES_MAX:
            holders = holders | (set(self.state.others) - self.state.peers.suspected)
        self.state.tell(tuple(p for p in self.state.others if p in holders), instance, short=True, patient=patient)
        self.state.tell(tuple(p for p in self.state.others if p not in holders), instance, patient=patient)

    # -- what becomes of it

    def settled(self, instance: Instance, *, fast: bool = False) -> None:
        """Take note that an own id is decided. Propose its batch again if the decision is a NOP.

        Only the incarnation that took the batch from its clients does that, and only before the batch's deadline.
        """
        self.open.pop(instance.id, None)
        if instance.lead is None or instance.batch is None:
            return
        instance.lead.lead0 = False
        deadline_us = self._deadlines.pop(instance.batch.name)
        if instance.nop:
            self._again.append((instance.batch, deadline_us))
        elif fast:
            self.fast += 1
            self.state.note("fast_commit", instance)
        else:
            self.slow += 1
            self.state.note("slow_commit", instance)

    def executed(self, own: Iterable[InstanceId]) -> None:
        """Free the window's places of own ids that have executed, first for batches that became a NOP.

        A slot that others recovered as a gap never had a place.
        """
        self._unexecuted.difference_update(own)
        while self._again and len(self._unexecuted) < self.state.window:
            batch, deadline_us = self._again.popleft()
            if self.state.now.mono_us >= deadline_us:
                detail = "given up by a recovery, and its deadline has passed"
                self.state.effects.append(Settle(name=batch.name, outcome=Rejected("deadline", detail)))
                continue
            self.resubmitted += 1
            self._submit(batch, deadline_us)
        self._grant()

    def proposed_again(self) -> list[BatchNumber]:
        """Return the batches that became a NOP and wait for a place in the window."""
        return [batch.name for batch, _ in self._again]

    # -- links lose

    def retransmit(self) -> None:
        """Send unanswered messages again, after a round trip and then ever more rarely."""
        state = self.state
        for id_ in self.open:
            instance = state.live[id_]
            leading = instance.lead
            if leading is not None and leading.lead0 and state.is_overdue(leading.sent_us, leading.resent):
                leading.sent_us = state.now.mono_us
                leading.resent += 1
                self._send_again(instance, leading, state.others)

    def ask_again(self, peer: ReplicaId) -> None:
        """Send `peer` at once what it has not answered: messages in flight may have been lost with the link."""
        for id_ in self.open:
            instance = self.state.live[id_]
            if instance.lead is not None and instance.lead.lead0:
                self._send_again(instance, instance.lead, (peer,))

    def _send_again(self, instance: Instance, leading: Leading, peers: tuple[ReplicaId, ...]) -> None:
        if not self.state.may_send_again(instance):
            return
        if instance.phase is Phase.ACC:
            vote.ask_again(self.state, instance, peers)
        else:
            peers = tuple(p for p in peers if p not in leading.acks)
            self.state.send(peers, self._preaccept(instance), after=instance.mark)
