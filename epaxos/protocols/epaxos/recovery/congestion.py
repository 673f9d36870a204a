"""Postpones recoveries while links are full (R6, R11). A wrong guess costs time, never safety.

A recovery's messages would wait in the same queues as the messages that they are meant to replace, and may add a copy
of the batch to those queues. So the recovery waits for an *echo* from each peer behind a queue: the answer to an echo
request, which shows that all earlier messages have arrived. Most instances are decided by then.

`peer_hints` has the table of the states of a peer that are named here.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from epaxos.ids import Ballot, InstanceId, ReplicaId
from epaxos.protocols.epaxos.instance import Instance, Recovery, Stage
from epaxos.protocols.epaxos.messages import StillSending
from epaxos.protocols.epaxos.state import State

CONGESTED_US: Final = 10_000_000
"""If a quorum answers Recover late, all links count as congested for this long, or until a quorum answers in time."""
QUEUED_WAIT_US: Final = 1_000_000
"""The longest time that a recovery is postponed because pings show a queue on a link.

The wait is limited because the recovery may not need that link.
"""


class _Postponed(NamedTuple):
    """A recovery that is postponed until the links have drained, or until its coordinator has had time to finish."""

    ballot: Ballot
    """The ballot that was promised when the wait began."""
    early: bool
    """True if the recovery is to send Validate together with Recover: the `early` of `Recoverer.start`."""
    since_us: int


class Congestion:
    """Decides which recoveries may begin now, and keeps the others until they may."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._congested_until_us = 0
        self.postponed: dict[InstanceId, _Postponed] = {}

    def copy(self, state: State) -> Congestion:
        """Return an independent copy that works on `state`."""
        clone = Congestion(state)
        clone._congested_until_us = self._congested_until_us
        clone.postponed = self.postponed.copy()
        return clone

    def admit(self, instances: list[Instance], active: Iterable[InstanceId], *, early: bool) -> list[Instance]:
        """Return the instances whose recovery may begin now, and postpone the rest. `active` has the running ones.

        A silent peer is not awaited, since a dead or hung peer never echoes. If only pings show the queue, the wait
        lasts at most `QUEUED_WAIT_US`. While a quorum answers Recover late, the recoveries themselves are stuck in
        queues. Every link then counts as congested, and the wait has no such limit.

        A coordinator is *starving* if recoveries have lately dropped a batch that it was still sending. Its batches are
        not recovered, unless a batch may hold up other keys too. Say that A writes more than its links carry. Without
        that exception, each checkpoint would stop the healthy sites until A's Commit has passed A's whole queue (R13).
        """
        state = self.state
        now_us = state.now.mono_us
        running = (each.recovery for each in map(state.live.get, active) if each and each.recovery)
        if any(each.stage is Stage.EVIDENCE and self._is_late(each) for each in running):
            self._congested_until_us = now_us + CONGESTED_US
        is_congested = now_us < self._congested_until_us
        full = state.others if is_congested else sorted(state.peers.queued)
        awaited = [peer for peer in full if peer not in state.peers.suspected and now_us < state.silent_at_us(peer)]
        spared = [each.id for each in instances if self._is_left_to_coordinator(each)]
        left = set(spared).difference(state.holding_other_keys(spared))
        admitted = []
        for instance in instances:
            before = self.postponed.pop(instance.id, None)
            since_us = now_us if before is None else before.since_us
            may_wait = is_congested or now_us - since_us < QUEUED_WAIT_US
            if instance.recovery is None and (
                (may_wait and self._lacks_echo(awaited, since_us)) or instance.id in left
            ):
                self.postponed[instance.id] = _Postponed(instance.bal, early, since_us)
            else:
                admitted.append(instance)
        return admitted

    def _lacks_echo(self, peers: list[ReplicaId], since_us: int) -> bool:
        """True if one of `peers` has not echoed since that time. Every such peer is sent an echo request."""
        cleared = [self.state.echoes.has_cleared(peer, since_us) for peer in peers]
        return not all(cleared)

    def _is_left_to_coordinator(self, instance: Instance) -> bool:
        """True if the recovery should wait, because the coordinator may still be sending the batch (R11).

        This applies only if the coordinator is *starving*: a recovery has lately dropped one of its batches in transit.
        It also applies only to the first recovery, and only if the batch is slow to send or is unknown here.

        Once the coordinator has fallen silent, the recovery waits for only `QUEUED_WAIT_US` more.
        """
        state = self.state
        lane = instance.id.lane
        return (
            not instance.bal
            and lane != state.me
            and state.now.mono_us < min(state.peers.starving_until_us[lane], state.silent_at_us(lane) + QUEUED_WAIT_US)
            and lane not in state.peers.suspected
            and (instance.batch is None or state.echoes.is_slow_to_send(instance.batch))
        )

    def on_still_sending(self, peer: ReplicaId, message: StillSending) -> None:
        """Record that a coordinator is *starving*, so that recoveries wait for its slow batches. Tell the peers (R11).

        The message is passed on because, on the coordinator's narrowest link, the original may wait behind the batches
        that were dropped.
        """
        self.state.peers.starves(message.lane, self.state.now.mono_us)
        if peer == message.lane:
            self.state.send(self.state.others_than({peer}), message)

    def on_majority(self, recovery: Recovery) -> None:
        """Record that a majority has answered Recover. Links count as congested only if that majority was late."""
        self._congested_until_us = self.state.now.mono_us + CONGESTED_US if self._is_late(recovery) else 0

    def _is_late(self, recovery: Recovery) -> bool:
        """True if the nearest majority should have answered Recover by now: after a round trip and two saves.

        A minority whose links are full is not expected to answer, however near it is (R13). Otherwise each recovery
        through a farther peer would seem late, and the next recovery would wait without a limit for that minority's
        links to drain.
        """
        state = self.state
        peers = state.peers
        now_us = state.now.mono_us
        needed = state.quorums.slow - 1
        alive = [p for p in state.others if p not in peers.gone]
        prompt = [p for p in alive if p not in peers.left_behind and now_us >= peers.sending_until_us[p]]
        rtts_us = sorted(peers.rtt_us[p] or peers.round_trip_us for p in (prompt if len(prompt) >= needed else alive))
        due_us = max(rtts_us[:needed], default=0) + state.retry_us
        return now_us - recovery.since_us > due_us + 2 * state.disk.peer_us(now_us)

    def waiting(self, *, early: bool) -> list[Instance]:
        """Return the instances that were postponed with this value of `early`.

        A postponed instance is forgotten if it is decided, or if a peer has begun to recover it. A recovery from here
        would only outbid that peer.
        """
        state = self.state
        self.postponed = {
            id_: each
            for id_, each in self.postponed.items()
            if id_ not in state.decided and state.live[id_].bal == each.ballot
        }
        return [state.live[id_] for id_, each in self.postponed.items() if each.early == early]

    def settled(self, id_: InstanceId) -> None:
        """Forget an id that was decided."""
        self.postponed.pop(id_, None)
