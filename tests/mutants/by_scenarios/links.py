"""Bugs in the rules for full links, slow disks and one sick site, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_METER: Final = "epaxos.engine.epochs.link_meter"
_BUGS: Final = {
    "epaxos/a-batch-in-a-queue": [
        (
            "copied-by-the-timer",
            "a timer sends a batch again without an echo (R5)",
            ("epaxos.echo", "if is_within_allowance and not self.would_burden(peer, payload):", "if True:"),
        ),
        (
            "deaf-to-echoes",
            "an echo clears nothing, so a lost batch is never repeated (R5)",
            ("epaxos.echo", "< requested_us <= self._clock_us:", "< requested_us < 0:"),
        ),
    ],
    "epaxos/no-small-copy-into-a-queue": [
        (
            "small-copies-into-a-queue",
            "a small batch is repeated without an echo, although the link has a queue (R5)",
            ("epaxos.echo", " and not self.would_burden(peer, payload):", ":"),
        ),
    ],
    "epaxos/one-probe-for-many-batches": [
        (
            "a-probe-for-each-batch",
            "every waiting batch sends an echo request of its own (R5)",
            ("epaxos.echo", "now.mono_us - self.state.peers.round_trip_us):", "now.mono_us):"),
        ),
        (
            "probed-once",
            "a lost echo request is never repeated (R5)",
            ("epaxos.echo", "max(sent_us, now.mono_us - self.state.peers.round_trip_us):", "sent_us:"),
        ),
    ],
    "epaxos/a-decision-in-a-queue": [
        (
            "told-with-its-batch",
            "every answer to a query has the batch (R5)",
            ("epaxos.echo", "return self.exceeds_repeated_bytes(payload) or (", "return False and ("),
        ),
        (
            "never-asks-for-the-batch",
            "a short Commit at a replica that lacks the batch causes no query (R5)",
            ("epaxos.query", "        if not self.catching_up.is_paused:\n", "        if False:\n"),
        ),
    ],
    "epaxos/a-recovery-awaits-an-echo": [
        (
            "recovered-into-the-queue",
            "recoveries begin at once although a quorum answers late (R6)",
            ("epaxos.recovery.congestion", "is_congested = now_us < self._congested_until_us", "is_congested = False"),
        ),
    ],
    "epaxos/a-recovery-heeds-the-pings": [
        (
            "deaf-to-queued-pings",
            "recoveries begin at once although pings have met a queue (R6)",
            ("epaxos.recovery.congestion", "else sorted(state.peers.queued)", "else ()"),
        ),
        (
            "held-by-one-slow-peer",
            "a recovery waits for a peer behind a queue for as long as that one sends (R6)",
            ("epaxos.recovery.congestion", "now_us - since_us < QUEUED_WAIT_US", "True"),
        ),
    ],
    "epaxos/a-recovery-without-its-batch": [
        (
            "evidence-with-its-batch",
            "every answer to Recover carries a large batch (R10)",
            ("epaxos.acceptor", "if state.echoes.is_omitted(instance.batch) else", "if False else"),
        ),
        (
            "candidate-with-its-batch",
            "every Validate carries a large batch (R10)",
            ("epaxos.recovery.recoverer", "if state.echoes.is_omitted(instance.batch) else", "if False else"),
        ),
        (
            "evidence-of-an-unknown-batch",
            "an acknowledgement of a batch that the recoverer lacks counts as none (R10)",
            (
                "epaxos.recovery.recoverer",
                "return\n                message =",
                "message = replace(message, phase=0)\n                message =",
            ),
        ),
    ],
    "epaxos/a-starving-coordinator": [
        (
            "proposed-behind-its-dropped-copy",
            "a long batch is proposed again while its first copy fills the links (R9)",
            ("epaxos.coordinator", "if fills_links or self._room()", "if self._room()"),
        ),
        (
            "deaf-to-still-sending",
            "each attempt of a long batch is recovered before it has reached a quorum (R11)",
            ("epaxos.recovery.congestion", "or instance.id in left", ""),
        ),
        (
            "still-sending-not-passed-on",
            "the peer on the narrowest link never hears StillSending in time (R11)",
            ("epaxos.recovery.congestion", "if peer == message.lane:", "if False:"),
        ),
        (
            "spares-a-dead-coordinator",
            "the peers wait for a coordinator that has fallen silent (R11)",
            ("epaxos.recovery.congestion", "state.silent_at_us(lane) + QUEUED_WAIT_US", "1 << 62"),
        ),
    ],
    "epaxos/a-recovery-of-large-decisions": [
        (
            "all-decisions-at-once",
            "Recover is answered with every decided batch of its range (R7)",
            ("epaxos.acceptor", "if room_bytes <= 0 and id_ in state.decided:", "if False:"),
        ),
        (
            "no-promise-after-a-full-answer",
            "a full answer to Recover leaves out the undecided slots too (R7)",
            ("epaxos.acceptor", "if room_bytes <= 0 and id_ in state.decided:", "if room_bytes <= 0:"),
        ),
        (
            "the-rest-awaits-the-next-recover",
            "catch-up does not fetch the decisions that an answer to Recover left out (R7)",
            ("epaxos.catchup", "self._recovered_bytes[lane] += size_bytes", "pass"),
        ),
    ],
    "epaxos/the-meter-sees-a-queue": [
        (
            "every-pause-is-a-queue",
            "a link without jitter has no noise",
            (_METER, "self._limits.noise_us + min(", "min("),
        ),
        ("jitter-is-a-queue", "jitter counts as a queue", (_METER, "6 * (sorted_us", "0 * (sorted_us")),
        (
            "a-queue-is-jitter",
            "a lasting queue counts as jitter",
            (_METER, "min(jitter_us, 8 * self._limits.noise_us)", "jitter_us"),
        ),
        ("the-last-ping-is-the-distance", "one slow ping changes the distance", (_METER, "min(recent_us)", "rtt_us")),
        (
            "queued-for-good",
            "a queue is remembered long after it has gone",
            (_METER, "max(recent_us[-self._pings :])", "max(self._rtts_us)"),
        ),
        (
            "the-old-queue-of-a-new-link",
            "a new connection has the queue of the last",
            (_METER, "recent_us[-self._pings :]", "recent_us"),
        ),
        (
            "the-old-route-of-a-new-link",
            "a new connection is judged by the pings of the last",
            (_METER, "        self._unqueued_us.clear()\n        self.best_us", "        self.best_us"),
        ),
    ],
    "epaxos/the-meter-sees-a-backlog": [
        (
            "backlog-as-route",
            "round trips that stand still under load soon pass for distance",
            (_METER, "elif self._pings % RECENT_PINGS:", "elif False:"),
        ),
        (
            "never-a-slow-new-route",
            "a route that has grown in steps is a backlog for ever",
            (_METER, "elif self._pings % RECENT_PINGS:", "else:"),
        ),
        (
            "deaf-to-the-outbox",
            "round trips behind a stuck outbox pass for distance",
            (_METER, "pong.queue_bytes <= self._limits.stuck_bytes", "True"),
        ),
        (
            "a-backlog-without-load",
            "a slow ping on an idle link is a backlog",
            (_METER, "            if is_idle:\n                return 0\n", ""),
        ),
        (
            "no-route-from-an-idle-link",
            "steady round trips of an idle link are not believed",
            (_METER, "if is_idle or self.least_us", "if self.least_us"),
        ),
        (
            "no-route-from-a-jump",
            "a jump of the round trips under load is a backlog",
            (_METER, " or self.least_us > 2 * before_us", ""),
        ),
        (
            "noise-is-a-backlog",
            "every slower ping under load has a backlog",
            (_METER, "if self._has_met_queue(pong.rtt_us, route_us)", "if True"),
        ),
        (
            "jitter-is-steady",
            "round trips with much jitter are as slow to be believed as a standing queue",
            (_METER, "4 * self.longest_us <= 5 * self.least_us", "True"),
        ),
    ],
    "epaxos/a-peer-left-behind": [
        (
            "backlog-as-distance",
            "the backlog of a minority lengthens every timer (R13)",
            (_METER, "min(self.least_us, self.rtt_us - backlog_us)", "self.least_us"),
        ),
        (
            "never-left-behind",
            "a minority with a backlog is treated like any peer (R13)",
            ("epaxos.peer_hints", "if link.backlog_us > self.round_trip_us", "if False"),
        ),
        (
            "left-behind-and-asked-often",
            "the instance of a peer that is left behind is asked for six times (R13)",
            ("epaxos.peer_hints", "if peer in self.left_behind or now_us", "if now_us"),
        ),
        (
            "left-behind-and-awaited",
            "a recovery awaits the echo of a peer that is left behind (R13)",
            ("epaxos.state", "if peer in self.peers.left_behind:", "if False:"),
        ),
    ],
    "epaxos/a-far-peer-keeps-its-batch": [
        (
            "distance-as-backlog",
            "timers follow the nearest majority, so a far peer loses its batches (R13)",
            ("epaxos.peer_hints", ", 2 * max(link.distance_us for link in links)", ""),
        ),
    ],
    "epaxos/a-majority-behind-a-backlog": [
        (
            "no-backlog-counts",
            "timers ignore a backlog that every majority has (R13)",
            ("epaxos.peer_hints", "2 * majority_us, ", ""),
        ),
        (
            "paced-by-a-lost-majority",
            "the pace stays that of a majority whose link has broken (R13)",
            ("epaxos.peer_hints", "if other != peer)\n        self._set_pace()", "if other != peer)"),
        ),
    ],
    "epaxos/a-checkpoint-awaits-no-sender": [
        (
            "all-keys-await-a-sender",
            "a checkpoint waits for six queries to a coordinator that fills its link (R13)",
            ("epaxos.recovery.trigger", "if id_ in urgent or peers", "if peers"),
        ),
        (
            "no-key-awaits-a-sender",
            "the batches of a coordinator that fills its link are recovered although only their keys wait (R13)",
            ("epaxos.recovery.trigger", "urgent = state.holding_other_keys(queued)", "urgent = queued"),
        ),
    ],
    "epaxos/a-break-beside-a-backlog": [
        (
            "asked-after-the-old-backlog",
            "a query waits for a backlog that counts no longer (R13)",
            ("epaxos.query", "at_us = min(at_us, state.now.mono_us + timeout_us)", "pass"),
        ),
    ],
    "epaxos/a-silent-coordinator": [
        (
            "silent-until-the-link-breaks",
            "a silent coordinator is never taken for dead (L10)",
            ("epaxos.recovery.trigger", "elif len(state.peers.gone) < state.quorums.f:", "elif False:"),
        ),
        (
            "dead-while-it-sends",
            "the parts of a long message end no silence (L10)",
            ("epaxos.recovery.trigger", "        if event.is_sending:\n", "        if False:\n"),
        ),
    ],
    "epaxos/silent-behind-a-burst": [
        (
            "dead-behind-a-burst",
            "a coordinator that awaits the senders of bursts is taken for dead (L10)",
            ("epaxos.recovery.trigger", "elif self._is_behind_bursts(peer):", "elif False:"),
        ),
        (
            "unwatched-after-a-burst",
            "a burst ends the watch for a silent coordinator (L10)",
            ("epaxos.recovery.trigger", "self._wake_at(peer, now_us + state.peers.round_trip_us)", "pass"),
        ),
    ],
    "epaxos/a-fast-quorum-behind-queues": [
        (
            "slow-path-into-the-queues",
            "queues on most links send each batch down the slow path (R12)",
            ("epaxos.coordinator", "if len(peers.queued) > quorums.f and", "if False and"),
        ),
        (
            "awaits-a-dead-fast-quorum",
            "a coordinator behind queues waits for peers whose links are down (R12)",
            ("epaxos.coordinator", " <= self.state.n - len(peers.suspected):", ":"),
        ),
    ],
    "epaxos/a-near-coordinator-pauses": [
        (
            "near-and-taken-for-dead",
            "a short pause of a near coordinator causes recoveries (L10)",
            ("epaxos.recovery.trigger", "if peer in self.state.peers.near:", "if False:"),
        ),
    ],
    "epaxos/h20-an-immediate-batch-of-a-member": [
        (
            "left-to-its-coordinator",
            "when a link breaks, the first member waits for a timer before it recovers (L7)",
            ("epaxos.hot_keys.lateness", "if each and self.is_mine(each)]", "if False]"),
        ),
    ],
    "epaxos/h02-an-outsider-names-the-core": [
        (
            "outsiders-recover-first",
            "an outsider may have its turn to recover before the members (L11)",
            ("epaxos.recovery.trigger", "not state.fixed_quorum >> peer & 1", "0"),
        ),
    ],
    "epaxos/a-far-member": [
        (
            "far-and-still-needed",
            "a member stays in order quorums however long its round trip is (L11)",
            ("epaxos.hot_keys.contention", " or rtt_us[peer] > far_us", ""),
        ),
    ],
    "epaxos/a-coordinator-with-slow-links": [
        (
            "blames-all-members",
            "a coordinator with slow links avoids all members (L11)",
            ("epaxos.coordinator", "if len(silent) > 1 and", "if False and"),
        ),
    ],
    "epaxos/a-late-batch-excuses-no-member": [
        (
            "excused-by-its-own-batch",
            "a member counts as punctual if it answers its own late batch at once (L11)",
            ("epaxos.hot_keys.lateness", "if not is_delayed and", "if"),
        ),
    ],
    "raft/a-long-message-is-a-heartbeat": [
        (
            "raft-deaf-to-a-long-entry",
            "a follower campaigns while an entry of its leader is arriving",
            ("leader.protocol", "        elif peer == state.leader:\n", "        elif False:\n"),
        ),
        (
            "raft-deaf-to-a-long-forward",
            "a leader resigns while a batch of a follower is arriving",
            ("leader.protocol", "self.lead.progress[peer].received_us = state.now.mono_us", "pass"),
        ),
        (
            "raft-a-ping-is-a-heartbeat",
            "a replica that has ceased to lead keeps its followers by its pings",
            ("leader.protocol", "if not event.is_sending:", "if False:"),
        ),
        (
            "raft-heartbeats-by-the-last-ping",
            "pings that have waited behind one entry slow the heartbeats down",
            ("leader.member", "distance_us or last_us for", "last_us for"),
        ),
    ],
    "raft/a-slow-leader-is-shunned": [
        (
            "raft-bears-a-slow-leader",
            "followers keep a leader that they hear, however slow its links are",
            ("leader.protocol", "self.slow_leader.sample()", "pass"),
        ),
        (
            "raft-shuns-alone",
            "each follower campaigns against a slow leader at its own time, and gets no vote",
            ("leader.protocol", "self.slow_leader.on_message(event)", "pass"),
        ),
        (
            "raft-shuns-a-follower",
            "the new leader goes on holding back the messages of the leader that it has replaced",
            ("leader.protocol", "and self.slow_leader.is_replaced():", "and False:"),
        ),
    ],
    "raft/a-leader-waits-for-slow-disks": [
        (
            "raft-resigns-for-slow-disks",
            "a leader resigns although every other one would wait for the same disks",
            ("leader.leadership", "slow += late_us < STAY_US", "pass"),
        ),
        (
            "raft-stays-for-one-slow-disk",
            "one slow follower keeps a leader that another replica could replace",
            ("leader.leadership", "state.n - slow >= max(state.quorum, state.election_quorum)", "not slow"),
        ),
    ],
    "raft/a-leader-allows-for-its-own-saves": [
        (
            "raft-followers-have-fast-disks",
            "a leader expects answers sooner than its own disk could give them",
            ("leader.leadership", "state.disk.peer_us(now_us) + ", ""),
        ),
    ],
}
"""File -> (name, story, (module, right text, wrong text))."""

LINKS: Final = tuple(
    (
        file,
        Mutant(
            name=name,
            story=story,
            edits=((module if module == _METER else f"epaxos.protocols.{module}", right, wrong),),
            protocol=file.partition("/")[0],
        ),
    )
    for file, bugs in _BUGS.items()
    for name, story, (module, right, wrong) in bugs
)
