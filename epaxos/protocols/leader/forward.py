"""Forwarding: it carries the batches of this replica's clients to the leader, and tracks them until they execute.

`LeaderProtocol` passes each `Propose` here. The leader appends the batch. The *origin*, the replica that the batch came
from, answers the clients when it executes the batch, and finds them by the batch's name. Until then the origin resends
the batch: when the leader changes, after a broken link, and periodically. This is safe because a batch takes effect
once however often the log holds it (`dedup`). It is needed because a leader may be lost with everything that was sent
to it.

A batch that was never sent, because no leader was known by its deadline, is rejected: it was certainly not applied. A
batch that was sent stays open even after its deadline. Say that `SET k 1` times out, and its client is told that the
outcome is unknown and goes on with `SET k 2`. The first may still be on its way to a leader, and would undo the second.
So the engine holds the second back until the first is decided.

The *window* is the most batches of this replica that may be proposed and not executed. It bounds the memory of all
replicas. The engine spends one `Credit` on each batch that it proposes, and gets it back when the batch executes or is
rejected.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from epaxos.command import Batch
from epaxos.errors import Rejected
from epaxos.ids import BatchNumber, InstanceId, ReplicaId
from epaxos.protocols.interface import NOTHING, ClearTimer, Credit, SetTimer, Settle
from epaxos.protocols.leader.leadership import Leadership
from epaxos.protocols.leader.member import Member
from epaxos.protocols.leader.messages import Forward

DOUBLINGS_MAX: Final = 2
"""The most doublings of the wait before a batch is sent again. If it is too small, the copies feed congestion. If it is
too large, a loss costs more time."""


@dataclass(slots=True)
class Own:
    """A batch of this replica that is not decided."""

    batch: Batch
    deadline_us: int
    sent_us: int | None = None
    """The monotonic time at which the batch was last appended or forwarded, or None if it never was."""
    term: int = 0
    """The term in which the batch was last appended or forwarded."""
    first_us: int = 0
    """The monotonic time at which the batch was first sent in `term`."""
    doublings: int = 0
    """How often the batch was sent again in `term`, counted up to `DOUBLINGS_MAX`."""


class Forwarding:
    """Sends this replica's batches to the leader until they are decided, and grants the engine credit for more."""

    def __init__(self, state: Member, lead: Leadership) -> None:
        self.state = state
        self.lead = lead
        self.open: dict[BatchNumber, Own] = {}
        """Undecided batches, those sent longest ago first."""
        self.commits = 0
        self.forwarded = 0
        """The number of Forward messages sent, repetitions included."""
        self._running: set[int] = set()
        """The indices of this replica's batches that are decided and have not executed."""
        self._renewed = 0
        """The last term in which batches of earlier terms were sent again."""
        self._latest = 0, 0
        """Two monotonic times for this replica's last decided batch: when it was first sent, and when it was
        decided."""

    def start(self) -> None:
        """Grant the engine all its credit. Batches from before a restart take none, since no client waits for them."""
        self.state.effects.append(Credit(n=self.state.window))

    def propose(self, batch: Batch, deadline_us: int) -> None:
        """Accept a batch of this replica's clients, and offer it to the leader."""
        own = self.open[batch.name] = Own(batch, deadline_us)
        self._offer(own)
        if own.sent_us is None:
            self.state.effects.append(SetTimer(timer=("deadline", batch.name), at_us=deadline_us))

    def _offer(self, own: Own) -> None:
        """Append the batch here or send it to the leader. Hold it while no leader is known.

        A leader that hands over is not `accepting`. It holds its batches too, so that its successor can catch up.

        A rejection tells the client that its command was not applied, so it may send its `INCR k` again. If a copy of
        the first were still on its way to the leader, k would grow twice. So a batch is rejected only if no copy was
        sent, or if `Dedup` will refuse them all.
        """
        state = self.state
        name = own.batch.name
        if state.dedup.knows(name):
            # The batch is not decided yet, so `knows` means that its number is below the window that `Dedup` remembers.
            # `Dedup` will refuse every copy of it.
            self._settle(own, Rejected("busy", "it was lost on its way, and too many later batches were decided"))
            return
        if state.leader is None or (state.is_leader and not self.lead.accepting):
            return
        if own.sent_us is None:
            if state.now.mono_us >= own.deadline_us:
                self.deadline(name)
                return
            state.effects.append(ClearTimer(timer=("deadline", name)))
        is_repeated = own.sent_us is not None and own.term == state.term
        own.doublings = min(own.doublings + 1, DOUBLINGS_MAX) if is_repeated else 0
        own.first_us = own.first_us if is_repeated else state.now.mono_us
        own.sent_us = state.now.mono_us
        own.term = state.term
        del self.open[name]
        self.open[name] = own
        if state.is_leader:
            self.lead.append(own.batch)
        else:
            self.forwarded += 1
            # Do not wait for this disk: the leader's log makes a forwarded batch durable.
            state.send((state.leader,), Forward(payload=own.batch), NOTHING)

    def on_forward(self, peer: ReplicaId, message: Forward) -> None:
        """Append a forwarded batch to the log.

        A replica that does not lead, or is about to hand over, stays silent. The origin then asks the next leader.

        A batch whose origin is not the sender is ignored. Say that B forwarded a batch named as C's number 7. C's real
        batch 7 would later be taken for a duplicate, and never take effect.
        """
        batch = message.payload
        if batch.name.origin != self.state.origins[peer]:
            self.state.note("wrong_owner", f"Forward of {batch} from {peer}", batch=batch)
        elif self.state.is_leader and self.lead.accepting:
            self.lead.append(batch)

    # -- retransmission

    def leader_known(self) -> None:
        """Send the batches that were never sent: there is a leader now."""
        self._again(lambda own: own.sent_us is None)

    def renew(self) -> None:
        """Send the open batches of earlier terms again, once in each term.

        This waits until the term is *settled*: all entries that the new leader took over from earlier terms are decided
        here. A batch that is still open then did not survive the change of leaders. Sending earlier would be safe, but
        would mostly send batches that the log has.
        """
        state = self.state
        if self._renewed != state.term and state.leader is not None and state.settled:
            self._renewed = state.term
            self._again(lambda own: own.term < state.term)

    def link_up(self, peer: ReplicaId) -> None:
        """Send open batches again if the link to the leader came up: they may have been lost."""
        if peer == self.state.leader:
            self._again(lambda own: True)

    def tick(self) -> None:
        """Send the batches that were never sent, and resend those that are still undecided after a wait.

        The wait is an election timeout, with back-off. A leader does not acknowledge a Forward, so only this resending
        repairs a loss on a link that stays up.
        """
        if self.open:
            now_us = self.state.now.mono_us
            wait_us = self.state.election_us()
            self._again(lambda own: self._due_us(own, wait_us) <= now_us)

    def on_queue(self) -> None:
        """Put off sending batches again, because the link from the leader is full.

        The entries of the open batches may already be in that link's queue.
        """
        self._latest = self._latest[0], self.state.now.mono_us

    def _due_us(self, own: Own, wait_us: int) -> int:
        """Return the monotonic time at which a batch is sent again.

        Links keep order. Say that batches 1 to 50 were sent at once over a slow link, and 20 has just been decided.
        Then 50 is queued and not lost, and a copy would only lengthen the queue. So a batch's wait begins again
        whenever a batch is decided that was sent no later than it.
        """
        if own.sent_us is None:
            return 0
        first_us, decided_us = self._latest
        since_us = max(own.sent_us, decided_us) if first_us <= own.sent_us else own.sent_us
        return since_us + (wait_us << own.doublings)

    def _again(self, wanted: Callable[[Own], bool]) -> None:
        for own in [own for own in self.open.values() if wanted(own)]:
            self._offer(own)

    # -- after the decision

    def decided(self, index: int, batch: Batch) -> None:
        """Stop retransmitting a batch that was decided at `index`. A batch of another replica is ignored."""
        own = self.open.pop(batch.name, None)
        if own is None:
            return
        self._latest = own.first_us, self.state.now.mono_us
        self._running.add(index)
        self.commits += 1
        self.state.note("commit", index=index, batch=batch)

    def executed(self, ids: tuple[InstanceId, ...]) -> None:
        """Return the credit of this replica's executed batches. A batch takes memory until it has executed."""
        own = self._running.intersection(id_.slot for id_ in ids)
        self._running -= own
        if own:
            self.state.effects.append(Credit(n=len(own)))

    def deadline(self, name: BatchNumber) -> None:
        """Reject a batch that was never sent by its deadline."""
        own = self.open.get(name)
        if own is not None and own.sent_us is None:
            self._settle(own, Rejected("no_quorum", "no leader was known before the deadline"))

    def _settle(self, own: Own, outcome: Rejected) -> None:
        del self.open[own.batch.name]
        self.state.effects.append(Settle(name=own.batch.name, outcome=outcome))
        self.state.effects.append(Credit(n=1))

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        sent = [
            (name, own.deadline_us, own.sent_us, own.term, own.first_us, own.doublings)
            for name, own in self.open.items()
        ]
        return (sent, sorted(self._running), self._renewed, self._latest)
