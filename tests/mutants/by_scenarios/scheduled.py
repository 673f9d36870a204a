"""Bugs in the rules of scheduled instances, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_BUGS: Final = {
    "h01-two-cores": [
        (
            "every-core-is-the-same",
            "K3 is applied to a competitor of another core",
            ("recovery.validate", " and other.oq == candidate.oq", ""),
        ),
    ],
    "h02-an-outsider-names-the-core": [
        (
            "the-core-is-not-named",
            "an outsider's immediate batch does not name the core (K5)",
            ("hot_keys.contention", "0 if state.fixed_quorum >> state.me & 1 else state.fixed_quorum", "0"),
        ),
        (
            "recovered-without-the-core",
            "a recovery keeps a candidate that too few members can have agreed with (K5)",
            ("recovery.verdict", "if fixed and len(fixed) - against <", "if False and len(fixed) - against <"),
        ),
    ],
    "h03-two-quorums": [
        (
            "deaf-to-late-members",
            "a waiting recovery ignores late answers (K6)",
            ("recovery.verdict", "else _from_late_unanimous_answers(state, id_, recovery)", "else None"),
        ),
    ],
    "h04-no-fast-path-without-members": [
        (
            "fast-without-members",
            "an outsider's fast path takes any fast quorum (K5)",
            ("coordinator", "if is_backed and agree", "if agree"),
        ),
    ],
    "h05-one-order": [
        (
            "never-held",
            "a scheduled batch is registered when it arrives (L2)",
            ("hot_keys.scheduled", "    hold(state, message)", "    hold(state, message); release(state, message.id)"),
        ),
        (
            "in-the-order-of-timers",
            "held batches are registered as their timers fire (L2)",
            ("hot_keys.scheduled", "if held.until_us < last.until_us", "if False"),
        ),
        (
            "unanimous-and-voting",
            "equal answers of the core are only voted for (K1)",
            ("hot_keys.scheduled", "instance.kind == UNANIMOUS and len(answers) == 1", "False"),
        ),
    ],
    "h06-a-time-far-ahead": [
        (
            "held-without-a-bound",
            "a hold lasts as long as the coordinator says (L2)",
            ("hot_keys.scheduled", "min(early_us, state.hold_us)", "early_us"),
        ),
    ],
    "h07-a-lost-vote": [
        (
            "unasked-vote-before-saving",
            "a vote at ballot 0 leaves before it is durable (L4)",
            (
                "accept_round",
                "_vote_message(instance))\n\n\ndef ask_again",
                "_vote_message(instance), 0)\n\n\ndef ask_again",
            ),
        ),
    ],
    "h08-a-lost-answer": [
        (
            "member-answers-before-saving",
            "a member's answer leaves before it is durable (L3)",
            ("hot_keys.scheduled", "late_by=late_us))", "late_by=late_us), 0)"),
        ),
        (
            "own-answer-at-once",
            "a member counts its own answer before it is durable (K1)",
            (
                "hot_keys.scheduled",
                "    state.due.append(",
                "    own_answer_durable(state, instance)\n    state.due.append(",
            ),
        ),
    ],
    "h09-one-answer": [
        (
            "answered-anew",
            "a repeated scheduled PreAccept gets a new answer (L3)",
            ("hot_keys.scheduled", "instance.init_dep is not None or instance.id in", "instance.id in"),
        ),
    ],
    "h10-a-held-competitor": [
        (
            "v3-counts-the-scheduled",
            "V3 is applied to a scheduled competitor (L6)",
            ("recovery.verdict", " - recovery.scheduled", ""),
        ),
    ],
    "h11-only-votes-decide": [
        (
            "voted-and-validated",
            "the recovery of a voted instance looks for a candidate (L5)",
            ("recovery.verdict", "if kind == VOTED:", "if False:"),
        ),
    ],
    "h12-silent-after-joining": [
        (
            "answers-after-joining",
            "a hold ends with an answer although a ballot was joined (L2)",
            ("hot_keys.scheduled", "    if instance.bal:  #", "    if False:  #"),
        ),
        (
            "votes-after-joining",
            "a replica votes at ballot 0 after it has joined another (L4)",
            ("hot_keys.scheduled", "if not instance.bal and instance.phase", "if instance.phase"),
        ),
    ],
    "h14-a-floor-in-answers-only": [
        (
            "a-member-names-no-floor",
            "a member's answer lacks its low watermark (L3)",
            ("hot_keys.scheduled", "with_low_watermark(state, found, instance.id.lane)", "found"),
        ),
        (
            "a-floor-in-a-vote",
            "a voter adds its own low watermark (L4)",
            ("hot_keys.scheduled", "reduce(join, answers)", "reduce(join, answers, state.low_watermark)"),
        ),
    ],
    "h15-the-own-lane": [
        (
            "held-and-forgotten",
            "a restart forgets its own batches that were held (L1)",
            ("state", "elif id_.lane == self.me and", "elif False and"),
        ),
    ],
    "h17-members-that-differ": [
        (
            "one-member-is-enough",
            "the answer of one member is a candidate although another differs (K2)",
            ("recovery.verdict", " or reply.dep != first.dep", ""),
        ),
    ],
    "h18-two-candidates": [
        (
            "nothing-was-tried",
            "a competitor of the same core never counts (K3)",
            ("recovery.validate", "if other.tried and not", "if False and not"),
        ),
        (
            "only-the-last-try",
            "`tried` is the last candidate, not the minimum of all (K3)",
            ("recovery.validate", "tuple(map(min, dep, instance.tried or dep))", "dep"),
        ),
        ("tried-and-not-saved", "`tried` is not in the record (K3)", ("instance", "0, instance.tried)", "0, ())")),
    ],
    "h19-a-competitor-behind": [
        (
            "untried-and-ahead",
            "a competitor of the same core counts by its initDep (K3)",
            (
                "recovery.validate",
                "other.tried and not covers(other.tried,",
                "not covers(other.tried or other.init_dep,",
            ),
        ),
        (
            "the-candidate-as-init-dep",
            "Validate registers the candidate in place of initDep (K3)",
            ("recovery.recoverer", "init_dep=known.init_dep", "init_dep=dep"),
        ),
    ],
    "h20-an-immediate-batch-of-a-member": [
        (
            "waits-for-a-member",
            "a recovery waits for a member's immediate competitor (K4)",
            ("recovery.validate", "elif other.kind == IMMEDIATE and", "elif False and"),
        ),
    ],
    "h21-an-immediate-batch-of-an-outsider": [
        (
            "every-immediate-one-is-ahead",
            "an outsider's immediate competitor rules a candidate out (K4)",
            ("recovery.validate", " and other.id.lane in members(candidate.oq)", ""),
        ),
        (
            "every-decision-yields",
            "a unanimous candidate is kept whatever became of its competitors (K4)",
            ("recovery.verdict", "if not all(yields(state, id_, other) for other in decided):", "if False:"),
        ),
        (
            "the-core-announces-a-wait",
            "the recovery of a unanimous instance sends Waiting (K4)",
            ("recovery.recoverer", "if recovery.candidate.kind != IMMEDIATE:", "if False:"),
        ),
    ],
    "h22-a-silent-member": [
        (
            "asks-the-silent-again",
            "a silent member stays in the order quorum (L5)",
            ("peer_hints", " and not self.is_avoided(peer, now_us)", ""),
        ),
        (
            "a-core-of-its-own",
            "every order quorum counts as the core (K0)",
            ("hot_keys.contention", "UNANIMOUS if oq == state.fixed_quorum else VOTED", "UNANIMOUS"),
        ),
        (
            "cold-keys-are-held",
            "all batches are scheduled after an overlap",
            ("hot_keys.contention", " or not (is_any_key or self._is_contended(batch))", ""),
        ),
    ],
    "h23-a-thrifty-preaccept": [
        (
            "thrifty-for-ever",
            "a thrifty PreAccept never goes to the other peers",
            ("protocol", "self.coordinator.widen()", "None"),
        ),
        (
            "learned-and-not-named",
            "initDep lacks what was only learned from a Commit",
            ("coordinator", "state.unregistered.conflicts(batch)", "state.zero"),
        ),
    ],
    "h24-a-nop-beats-votes-of-ballot-0": [
        (
            "most-votes-win",
            "a recovery repeats the most frequent vote (R1)",
            (
                "recovery.verdict",
                "key=lambda reply: reply.abal",
                "key=lambda reply: sum(r.abal == reply.abal for r in voted)",
            ),
        ),
    ],
    "h25-one-value-at-ballot-0": [
        (
            "voted-and-slow",
            "the coordinator sends Accept at ballot 0 of a voted instance (L4)",
            (
                "coordinator",
                "            self.contention.arrived(",
                "            accept_round.propose(self.state, instance, 0, instance.batch, message.dep)\n"
                "            self.contention.arrived(",
            ),
        ),
    ],
    "h26-only-an-outsider-has-the-batch": [
        (
            "kept-without-answers",
            "a recovery proposes a voted batch with its initDep (L5)",
            (
                "recovery.verdict",
                "no votes\n        return NOP, state.zero",
                "no votes\n        return next((r.payload, r.init_dep) for r in replies.values() if r.registered)",
            ),
        ),
    ],
    "h28-validate-behind-recover": [
        (
            "early-for-another-value",
            "an early Validate names more than the member's answer (K7)",
            ("recovery.recoverer", "dep=answer,", "dep=tuple(slot + 1 for slot in answer),"),
        ),
        (
            "early-answers-are-dropped",
            "an answer to an early Validate counts only once Q is known (K7)",
            ("recovery.recoverer", "(instance.recovery.is_early and not instance.recovery.quorum)", "False"),
        ),
        (
            "undecided-after-joining",
            "equal answers of the core decide nothing after a join (K1)",
            (
                "hot_keys.scheduled",
                "if instance.phase is Phase.COM or len(",
                "if instance.bal or instance.phase is Phase.COM or len(",
            ),
        ),
    ],
    "h29-a-late-member": [
        (
            "never-late",
            "a member that misses its time is not avoided (L7)",
            ("peer_hints", "self._late[peer] = until_us", "pass"),
        ),
        ("late-for-good", "a punctual member stays avoided (L7)", ("peer_hints", "self._late.pop(peer, None)", "pass")),
        (
            "all-members-recover",
            "every punctual member recovers the instances that wait (L7)",
            ("hot_keys.lateness", "well[0] == state.me and ", ""),
        ),
    ],
    "h30-false-alarms": [
        (
            "late-after-a-pause",
            "a replica takes its own pause for the lateness of a member (L7)",
            ("hot_keys.lateness", "if has_paused:", "if False:"),
        ),
        (
            "all-are-late",
            "a replica avoids more than f peers as late (L7)",
            ("hot_keys.lateness", " and others < state.quorums.f", ""),
        ),
    ],
    "h31-a-slow-disk": [
        (
            "timed-before-the-sync",
            "a scheduled batch gets its time when it is submitted (L1)",
            ("hot_keys.contention", "oq, UNTIMED)", "oq, self.time_us(oq))"),
        ),
        (
            "waits-for-its-own-disk",
            "a replica with a slow disk stays in its own order quorums (L8)",
            ("hot_keys.contention", "or not is_slow:", "or True:"),
        ),
    ],
    "h32-scheduled-twice": [
        (
            "never-scheduled-again",
            "a unanimous batch that became a NOP is proposed again as immediate (L5)",
            ("coordinator", "self._replanned.add(instance.batch.name)", "pass"),
        ),
        (
            "scheduled-for-ever",
            "a batch is scheduled again after each NOP (L5)",
            ("coordinator", "self._replanned.remove(instance.batch.name)", "pass"),
        ),
    ],
    "h33-the-last-messages-of-a-member": [
        (
            "waits-for-the-silent",
            "a coordinator never recovers its scheduled instance (L5)",
            ("protocol", "self.recovery.start(self.coordinator.overdue(id_))", "pass"),
        ),
        (
            "missed-and-not-asked",
            "a replica that misses an answer does not ask for the decision (L9)",
            ("hot_keys.lateness", "        return True\n", "        return False\n"),
        ),
        (
            "left-to-the-first-member",
            "only the first punctual member recovers, even if it has never seen the instance (L9)",
            ("hot_keys.lateness", " or self._is_left_over(each)", ""),
        ),
    ],
    "h34-a-batch-that-never-arrived": [
        (
            "lost-and-awaited",
            "execution waits as usual for a batch that a late coordinator has not delivered (L9)",
            ("hot_keys.lateness", "if not each.answers and not each.bal]", "if False]"),
        ),
        (
            "adopted-in-silence",
            "a recoverer does not pass on the decision that it finds for a late coordinator (L9)",
            ("protocol", "if is_recovering and", "if False and"),
        ),
    ],
    "h35-late-batches": [
        (
            "late-in-the-order-of-sockets",
            "a late batch is registered before the turn has read its other inputs (L2)",
            (
                "hot_keys.scheduled",
                "    hold(state, message)",
                "    hold(state, message)\n    if state.held[message.id].late_us >= 0: release(state, message.id)",
            ),
        ),
    ],
    "a-crash-loop": [
        (
            "every-round-doubles",
            "the ballots of other replicas raise the back-off without a bound of their own",
            ("recovery.retransmission", "self.state.n, ROUNDS_MAX)", "self.state.n, BACK_OFF_MAX)"),
        ),
    ],
    "h36-notice-of-a-checkpoint": [
        (
            "a-notice-unheard",
            "peers schedule nothing before a checkpoint (L12)",
            ("protocol", "self.coordinator.notice.on_notice()", "None"),
        ),
        (
            "a-notice-outlasts-its-checkpoint",
            "batches are still scheduled after the checkpoint has executed",
            ("hot_keys.contention", "self.until_us = None\n        if (checkpoint", "if (checkpoint"),
        ),
        (
            "a-notice-for-ever",
            "the notice of a replica that has crashed never expires",
            ("hot_keys.contention", " and self.state.now.mono_us < self.until_us", ""),
        ),
        (
            "a-notice-despite-a-fault",
            "a checkpoint waits although a peer is down",
            ("hot_keys.contention", " or not self.is_calm()", ""),
        ),
    ],
    "h37-a-checkpoint-is-overtaken": [
        (
            "two-checkpoints-in-a-row",
            "a waiting checkpoint is submitted although another has executed (L12)",
            ("hot_keys.contention", "(checkpoint := self.take())", "(checkpoint := None)"),
        ),
        (
            "a-dropped-checkpoint-keeps-its-place",
            "the window loses the place of a dropped checkpoint",
            ("coordinator", "if self.notice.end():", "if self.notice.end() and False:"),
        ),
        (
            "a-waiting-checkpoint-has-no-place",
            "other batches fill the window while a checkpoint waits (I19)",
            ("coordinator", " - (self.notice.waiting is not None)", ""),
        ),
    ],
}
"""File -> (name, story, (module, right text, wrong text))."""

SCHEDULED_KNOWN: Final = (
    ("epaxos/h07-a-lost-vote", "votes-at-0-do-not-count"),
    ("epaxos/h11-only-votes-decide", "any-quorum-is-unanimous"),
    ("epaxos/h13-all-answers-of-four", "one-answer-is-missing"),
    ("epaxos/h13-all-answers-of-four", "the-least-answer"),
    ("epaxos/h15-the-own-lane", "held-and-unordered"),
    ("epaxos/h16-decided-by-a-third", "r2-for-the-core"),
    ("epaxos/h25-one-value-at-ballot-0", "outsiders-answer"),
)
"""(file, mutant of the registry)"""

SCHEDULED: Final = tuple(
    (f"epaxos/{file}", Mutant(name=name, story=story, edits=((f"epaxos.protocols.epaxos.{module}", right, wrong),)))
    for file, bugs in _BUGS.items()
    for name, story, (module, right, wrong) in bugs
)
