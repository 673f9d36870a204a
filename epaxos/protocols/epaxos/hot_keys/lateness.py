"""Finds the replicas that acknowledge scheduled batches late, and the instances to recover as a result (L7, L9).

A *scheduled* batch names a time and a majority, its *order quorum*. At that time, each member sends its acknowledgement
to all replicas. A *unanimous* batch is decided by equal acknowledgements of that whole quorum, so one frozen replica
stalls a hot key at every site. A *voted* batch also needs a round of votes after the acknowledgements. A *recovery*
finishes an instance with any majority, and may make it a NOP.

`peer_hints` says when a peer is *avoided*, *failing* or *well*. The cluster survives f crashes.

Say that the quorum is A, B and C, and C freezes. Every replica knows when C's acknowledgement is due. Once it is
overdue, each replica leaves C out of the quorums of its own batches, until C is punctual again. A is the first of the
remaining members, so A recovers all unanimous instances that wait for C, whoever proposed them. One recoverer for all
keeps the replicas from outbidding each other.

C's last answer may have reached only A, which then has the decision and recovers nothing. So B, which misses that
answer, asks for the decision. B recovers the instance itself if, a round trip later, it has not heard of another
recovery. Likewise C's own last batch may never have reached B. If B's execution waits for it, B asks for it, or
recovers it.

`protocol` reports batches, answers and votes here. A false alarm costs time, never safety.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from epaxos.ids import EPOCH, InstanceId, ReplicaId
from epaxos.messages import MAX_RANGES
from epaxos.protocols.epaxos.catchup import ranges
from epaxos.protocols.epaxos.instance import Instance, Phase
from epaxos.protocols.epaxos.kinds import UNANIMOUS, members
from epaxos.protocols.epaxos.messages import CommitQuery
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NEVER, NOTHING, SetTimer

LATE: Final = "late"
"""The timer at which the next expected acknowledgement of a scheduled batch becomes overdue."""
LATE_PERIODS: Final = 7
"""A late quorum member is left out of new quorums for this many times `avoid_us`, or until it answers in time.

That time is shorter than `fixed_quorum.CONFIRM_US`. So a single stall does not change the fixed quorum, even if no
further batch lets the member show that it is punctual again.
"""


@dataclass(slots=True)
class _Expected:
    """The acknowledgements that this replica expects for one scheduled batch. Times are monotonic."""

    oq: int
    at_us: int
    """The agreed time at which the quorum members process the batch, if it has reached them by then."""
    sent_us: int
    """When this replica sent the batch, or when the batch arrived here if it came after its `process_at`.

    0 for a peer's batch that arrived in time.
    """
    owing: set[ReplicaId]
    """The quorum members that have neither answered nor been found late."""
    recover_us: int = 0
    """When this replica stops waiting for a peer to recover the batch, and may do so itself.

    0 until an acknowledgement is overdue.
    """


class Lateness:
    """The acknowledgements that one replica expects. Each batch is watched for about two round trips."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._expected: dict[InstanceId, _Expected] = {}
        self._wake_us = NEVER
        self._lost: set[InstanceId] = set()
        """The ids whose batches the last `on_blocked` found missing. Its next call does not ask for them again."""
        self._punctual_us = [0] * state.n
        """For each peer, the agreed time (`at_us`) of the latest batch that the peer answered in time.

        The peer is not blamed for a missing answer to an earlier batch, since that batch may never have reached it.
        """

    def expect(self, instance: Instance, oq: int, process_at: int) -> None:
        """Watch a scheduled batch that has just arrived, or has just left this replica.

        No replica holds a batch for longer than `hold_us`, so no acknowledgement is expected later. If a coordinator's
        clock is an hour ahead, a frozen quorum member would otherwise go unnoticed for that hour.
        """
        state = self.state
        now = self.state.now
        if instance.phase is Phase.COM or instance.id in self._expected:
            return
        early_us = min(process_at - now.cluster_us, state.hold_us)
        sent_us = now.mono_us if early_us <= 0 or instance.id.lane == state.me else 0
        owing = {peer for peer in members(oq) if peer != state.me and peer not in instance.answers}
        one = self._expected[instance.id] = _Expected(oq, now.mono_us + max(0, early_us), sent_us, owing)
        self._wake_at(min((self._due_us(one, peer) for peer in owing), default=self._end_us(one)))

    def on_answer(self, peer: ReplicaId, id_: InstanceId, *, is_vote: bool = False) -> None:
        """Record a peer's acknowledgement or vote. A timely one shows that the peer and its disk are well.

        A vote is allowed extra time: the one-way delay of the longest link. C votes only once the acknowledgements of A
        and B have reached it, so even a healthy C would always miss the deadline of an acknowledgement.
        """
        one = self._expected.get(id_)
        if one is None:
            return
        peers = self.state.peers
        # If C's links are slow, its batch and its own acknowledgement arrive together, both late. The due time counts
        # from the batch's arrival, so C's answer would wrongly look punctual (L11).
        is_delayed = peer == id_.lane and one.sent_us > 0
        if not is_delayed and self.state.now.mono_us <= self._due_us(one, peer) + is_vote * max(peers.rtt_us) // 2:
            peers.punctual(peer)
            self._punctual_us[peer] = max(self._punctual_us[peer], one.at_us)
        one.owing.discard(peer)

    def on_blocked(self, ids: Iterable[InstanceId]) -> list[Instance]:
        """Handle awaited ids whose coordinator is late, and whose batch has never arrived here (L9).

        The usual queries would first go to the silent coordinator, while the hot key waits. So return these instances,
        for the caller to recover at once. Two kinds are not returned. If a peer has acknowledged the instance, that
        peer has the batch and will recover it, so this replica only asks for the decision. If a ballot was promised, a
        recovery is running already, and a second would outbid it.
        """
        state = self.state
        late = [id_ for id_ in ids if state.peers.is_avoided(id_.lane, state.now.mono_us) and id_ not in state.decided]
        lost = [each for each in map(state.touch, late[: state.limits.needed_ids]) if each.batch is None]
        self._ask([each.id for each in lost if each.answers and each.id not in self._lost])
        self._lost = {each.id for each in lost}
        return [each for each in lost if not each.answers and not each.bal]

    def wake(self) -> list[Instance]:
        """Exclude late quorum members from new quorums. Return the instances that this replica should recover.

        If the timer itself is late, this replica has paused. The check is then put off, or this replica would blame
        healthy peers for acknowledgements that it has not read yet.
        """
        state = self.state
        now_us = self.state.now.mono_us
        has_paused = now_us - self._wake_us > state.retry_us // 2
        self._wake_us = NEVER
        if has_paused:  # the acknowledgements may wait in this replica's sockets
            self._wake_at(now_us + state.retry_us)
            return []
        missed = [id_ for id_, one in self._expected.items() if self._find_late(one)]
        waiting = (state.live.get(id_) for id_ in self._expected)
        mine = {each.id: each for each in waiting if each and (self.is_mine(each) or self._is_left_over(each))}
        self._ask([id_ for id_ in missed if id_ not in mine and id_ not in state.decided])
        self._wake_again()
        return list(mine.values())

    def _find_late(self, one: _Expected) -> bool:
        """Record the overdue acknowledgements of a batch. Return True the first time that the batch has any.

        From that time, this replica waits a round trip before it recovers the batch itself. That leaves time for the
        first healthy quorum member's Recover to arrive.
        """
        state = self.state
        now_us = self.state.now.mono_us
        overdue = [peer for peer in sorted(one.owing) if self._due_us(one, peer) <= now_us]
        for peer in overdue:
            self._miss(one, peer)
        if not overdue or one.recover_us:
            return False
        one.recover_us = now_us + max(state.peers.rtt_us[peer] for peer in members(one.oq)) + state.retry_us
        return True

    def _ask(self, ids: list[InstanceId]) -> None:
        """Ask for the decisions of these ids. The acknowledgement that is missing here may have reached a peer (L9).

        The query does not set `fresh`. That flag marks a new link, and would make each peer repeat its unanswered
        requests.
        """
        state = self.state
        if ids:
            wanted = tuple(ranges((id_.lane, id_.slot) for id_ in ids)[:MAX_RANGES])
            well = tuple(peer for peer in state.others if state.peers.is_well(peer, state.now.mono_us))
            state.send(well, CommitQuery(epoch=EPOCH, ranges=wanted, fresh=False), NOTHING)

    def _wake_again(self) -> None:
        """Stop watching the batches for which no answer or vote is expected any more. Set the timer for the others."""
        now_us = self.state.now.mono_us
        next_us = NEVER
        for id_, one in list(self._expected.items()):
            times_us = [self._due_us(one, peer) for peer in one.owing]
            if one.recover_us > now_us:
                times_us.append(one.recover_us)
            if times_us or self._end_us(one) > now_us:
                next_us = min(next_us, min(times_us, default=self._end_us(one) + self.state.retry_us))
            else:
                del self._expected[id_]
        self._wake_at(next_us)

    def _miss(self, one: _Expected, peer: ReplicaId) -> None:
        """*Avoid* a quorum member whose acknowledgement is overdue, that is, leave it out of new quorums.

        There are two exceptions. If f other peers are avoided already, the fault is probably at this replica, and no
        majority would be left to form a quorum. And a peer that was punctual for a later batch is healthy, and may
        never have received this batch.
        """
        state = self.state
        now_us = self.state.now.mono_us
        one.owing.remove(peer)
        others = sum(state.peers.is_avoided(each, now_us) for each in state.others if each != peer)
        if one.at_us >= self._punctual_us[peer] and others < state.quorums.f:
            state.peers.late(peer, now_us + LATE_PERIODS * state.limits.avoid_us)

    def mine(self) -> list[Instance]:
        """Return the watched instances that wait only for failing replicas, and that this replica is to recover."""
        return [each for each in map(self.state.live.get, self._expected) if each and self.is_mine(each)]

    def is_mine(self, instance: Instance) -> bool:
        """True if it falls to this replica to recover a unanimous instance that waits only for failing replicas.

        That job goes to the first member of the quorum that is not failing. Say that the quorum is A, B and C, and that
        C is failing. A still waits for B's acknowledgement. If A's Recover reached B before B had acknowledged, B would
        promise the ballot and never acknowledge, and a batch that could have been kept would become a NOP.
        """
        state = self.state
        if instance.kind != UNANIMOUS or instance.bal or instance.phase is not Phase.PRE:
            return False
        well = [peer for peer in members(instance.oq) if not state.peers.is_failing(peer, state.now.mono_us)]
        return well[0] == state.me and len(well) < state.quorums.slow and instance.answers.keys() >= set(well)

    def _is_left_over(self, instance: Instance) -> bool:
        """True if an acknowledgement of the instance is still missing, and no other replica seems to recover it (L9).

        Normally the first healthy quorum member recovers it. But that member may never have received the batch, and the
        hot key would then go on waiting.

        An instance of the kind `VOTED` becomes a NOP if it is recovered before it has votes. So such an instance is
        left to its coordinator, which has its own timeout, unless the coordinator is the one that is silent. If this
        replica has promised a ballot for the instance, a recovery is already running.
        """
        state = self.state
        one = self._expected[instance.id]
        if not 0 < one.recover_us <= state.now.mono_us or instance.bal or instance.phase is not Phase.PRE:
            return False
        missing = {peer for peer in members(one.oq) if peer != state.me and peer not in instance.answers}
        return bool(missing) if instance.kind == UNANIMOUS else instance.id.lane in missing

    def _due_us(self, one: _Expected, peer: ReplicaId) -> int:
        """Return the time after which the acknowledgement of a quorum member is late.

        The peer answers at the batch's agreed time, `at_us`, and its answer arrives half a round trip later. If the
        batch was sent too late to reach the peer by then, the answer arrives a whole round trip after `sent_us`. A
        grace period is added for jitter, and for the peer's save before it answers.
        """
        state = self.state
        rtt_us = state.peers.rtt_us[peer] or state.peers.round_trip_us
        grace_us = state.retry_us + state.disk.peer_us(state.now.mono_us)  # if all disks are slow, no peer is late
        return max(one.at_us + rtt_us // 2, one.sent_us + rtt_us) + grace_us

    def _end_us(self, one: _Expected) -> int:
        """Return the time after which a vote for the batch is too late to show that its sender is punctual.

        Until then the batch stays watched. An avoided peer is in no new order quorum, but a timely vote shows that it
        is well again.
        """
        return one.at_us + self.state.peers.round_trip_us

    def _wake_at(self, at_us: int) -> None:
        if at_us < self._wake_us:
            self._wake_us = at_us
            self.state.effects.append(SetTimer(timer=LATE, at_us=at_us))
