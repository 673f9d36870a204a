"""Repeats the messages of this replica's recoveries, and starts a recovery over if it is stuck.

`protocol` calls it at each tick, and when a peer reconnects. Its choices affect progress only.
"""

from collections.abc import Iterator
from typing import Final

from epaxos.ids import InstanceId, ReplicaId
from epaxos.protocols.epaxos import accept_round
from epaxos.protocols.epaxos.instance import Instance, Recovery, Stage
from epaxos.protocols.epaxos.recovery.recoverer import Recoverer, recover_ranges
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.save_times import SAVE_MAX_US

BACK_OFF_MAX: Final = 10
"""How often the pause between two attempts to recover an instance may double."""
ROUNDS_MAX: Final = 4
"""How often the pause between recovery attempts may double because other replicas have raised the ballot.

Without this limit, a replica in a crash loop would delay recoveries, since it takes a new ballot at each start.
"""
RECOVERY_SAVES: Final = 6
"""How many sequential saves a recovery needs: one at the recoverer and one at a peer, in each of three rounds."""

_Unasked = dict[tuple[ReplicaId, ...], list[Instance]]
"""For each group of peers, the instances whose Recover must be resent to that group.

They are collected first and sent at the end, so that consecutive slots share one message.
"""


class Retransmission:
    """The timers of the recoveries that `recoverer` runs. It keeps no state of its own."""

    def __init__(self, state: State, recoverer: Recoverer) -> None:
        self.state = state
        self.recoverer = recoverer

    def tick(self) -> None:
        """Start the postponed recoveries that may begin. Resend unanswered messages, at growing intervals.

        A recovery that waits too long for validations or for conflicting instances starts over with a new ballot,
        because a replica in its quorum may have crashed (W5, S7). Until then it repeats Waiting: if that message was
        lost, two recoveries may be waiting for each other.
        """
        state = self.state
        recoverer = self.recoverer
        if recoverer.congestion.postponed:
            for early in (False, True):
                recoverer.start(recoverer.congestion.waiting(early=early), early=early)
        if not recoverer.active:
            return
        timeout_us = state.peers.round_trip_us + self.disk_wait_us()
        again: _Unasked = {}
        stale: list[Instance] = []
        running = list(self._running())
        recoverer.active = {instance.id: None for instance, _ in running}
        for instance, recovery in running:
            waited_us = state.now.mono_us - recovery.since_us
            if recovery.needs_all_of_q and waited_us >= timeout_us + self.back_off_us(instance.id):
                stale.append(instance)
            elif recovery.stage is Stage.COMPETITORS:
                recoverer.send_waiting(instance)
            elif state.is_overdue(recovery.sent_us, recovery.resent) and state.may_send_again(instance):
                self._send_again(instance, recovery, again)
        self._send_ranges(again)
        recoverer.start(stale)

    def ask_again(self, peer: ReplicaId) -> None:
        """Resend at once the requests that `peer` has not answered.

        This is called when a peer reconnects. Messages sent to it while it was unreachable are lost, and the next
        regular resend may be far off by then.
        """
        again: _Unasked = {}
        for instance, recovery in self._running():
            if recovery.stage is not Stage.COMPETITORS and self.state.may_send_again(instance):
                self._ask(instance, recovery, again, (peer,))
        self._send_ranges(again)

    def resend(self) -> None:
        """Resend at once every request that is unanswered. Only the model checker needs this."""
        again: _Unasked = {}
        for instance, recovery in self._running():
            if recovery.stage is Stage.COMPETITORS:
                self.recoverer.send_waiting(instance)
            else:
                self._send_again(instance, recovery, again)
        self._send_ranges(again)

    def _running(self) -> Iterator[tuple[Instance, Recovery]]:
        """Yield the recoveries that have not ended, oldest first."""
        for instance in map(self.state.live.get, self.recoverer.active):
            if instance is not None and instance.recovery is not None:
                yield instance, instance.recovery

    def _send_ranges(self, again: _Unasked) -> None:
        for peers, instances in again.items():
            after = max(instance.write_seq for instance in instances)
            for message in recover_ranges(instances, self.state.limits.recover_slots):
                self.state.send(peers, message, after)

    def _send_again(self, instance: Instance, recovery: Recovery, again: _Unasked) -> None:
        recovery.sent_us = self.state.now.mono_us
        recovery.resent += 1
        self._ask(instance, recovery, again, self.state.others)

    def _ask(self, instance: Instance, recovery: Recovery, again: _Unasked, peers: tuple[ReplicaId, ...]) -> None:
        """Send the request of the recovery's current stage to those of `peers` that have not answered it."""
        if recovery.stage is Stage.VOTES:
            accept_round.ask_again(self.state, instance, peers)
        elif recovery.stage is Stage.VALIDATION:
            self.recoverer.ask_to_validate(instance, peers)
        else:
            silent = tuple(p for p in peers if p not in recovery.replies)
            again.setdefault(silent, []).append(instance)

    def back_off_us(self, id_: InstanceId) -> int:
        """Return the pause before the next attempt to recover `id_`.

        The pause doubles with each attempt of this replica. The ballot shows how many rounds of attempts all replicas
        together have made. If that number is higher, the pause doubles with each round instead. The pause must grow
        because round trips may be longer than any that was measured. With a fixed pause, recoverers would then outbid
        each other for ever.
        """
        instance = self.state.live.get(id_)
        rounds = 0 if instance is None else min(instance.bal // self.state.n, ROUNDS_MAX)
        return self.state.peers.round_trip_us << min(max(self.recoverer.attempts.get(id_, 0), rounds), BACK_OFF_MAX)

    def disk_wait_us(self) -> int:
        """Return how much longer to wait for any recovery because disks are slow. It is 0 if they are fast.

        Pings do not touch the disk, so measured round trips omit this time. This replica's disk serves as the estimate
        for all replicas.
        """
        state = self.state
        return max(0, RECOVERY_SAVES * min(state.disk.usual_us, SAVE_MAX_US) - state.peers.round_trip_us)
