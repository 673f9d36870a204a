"""Bugs in epochs and learners, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import MUTANTS, Mutant

_PREFLIGHT: Final = "epaxos.engine.preflight"
_ROWS: Final = (
    (
        "m01-after-the-stop",
        "executed-after-the-stop",
        "SCCs after the Stop execute",
        (
            "epaxos.engine.runner",
            "                sccs = sccs[:at]\n                break\n            if applier.checkpoint",
            "            if applier.checkpoint",
        ),
    ),
    (
        "m01-after-the-stop",
        "never-requeued",
        "commands of discarded batches are dropped",
        ("epaxos.engine.batching.in_flight", "if slice_.waiter is not None:  # its client still waits", "if False:"),
    ),
    (
        "m01b-beside-the-stop",
        "the-last-stop-wins",
        "of two Stops in one SCC the last counts",
        ("epaxos.engine.apply.applier", " and self.stop is None:", ":"),
    ),
    (
        "m02-two-changes",
        "the-loser-again",
        "a Stop that lost is proposed in the next epoch",
        ("epaxos.engine.reconfiguration", "is_stop(packed) or is_revocation(packed)", "is_revocation(packed)"),
    ),
    (
        "m03-entered-early",
        "entered-unsynced",
        "a replica enters before the Stop is durable",
        ("epaxos.engine.reconfiguration", "self._out.durable >= following.after", "True"),
    ),
    (
        "m03b-old-marks",
        "old-marks",
        "the gate keeps the durable mark of the last epoch",
        ("epaxos.engine.gate", "self._written = self._durable = SaveSeq(0)", "self._written = SaveSeq(0)"),
    ),
    (
        "m04-hearsay",
        "retired-on-hearsay",
        "a voter stops when a peer announces a later epoch",
        (
            "epaxos.engine.reconfiguration",
            "            self.is_behind = True\n",
            "            self.is_behind = True\n            self._retire()\n",
        ),
    ),
    (
        "m05-late-frame",
        "any-epoch",
        "a protocol gets the messages of other epochs",
        ("epaxos.engine.runner", " and item.epoch == self._epoch", ""),
    ),
    (
        "m06-decisions-are-not-enough",
        "pulled-in-any-order",
        "a learner applies SCCs in another order than its source",
        ("epaxos.engine.runner", "in segment.sccs:", "in segment.sccs[::-1]:"),
    ),
    (
        "m07-old-response",
        "any-incarnation",
        "a learner takes the answer to an earlier incarnation",
        ("epaxos.engine.learner.pull", "message.incarnation != self._incarnation", "False"),
    ),
    (
        "m08-lagging-voter",
        "never-pulled",
        "a voter does not pull",
        ("epaxos.engine.reconfiguration", "            self.is_behind = True\n", "            pass\n"),
    ),
    (
        "m08b-retired-for-good",
        "retirement-forgotten",
        "a retired voter starts its protocol again",
        (
            "epaxos.engine.reconfiguration",
            "resume(executed)\n        self._out.save(epoch_log.current.record())\n",
            "resume(executed)\n",
        ),
    ),
    (
        "m10-inherited-session",
        "sessions-by-lane",
        "a session is named by the lane of its replica",
        ("epaxos.engine.core", "SessionId(self._reconfiguration.member,", "SessionId(self.lane,"),
    ),
    (
        "m13-wrong-majority",
        "confirmed-by-new-voters",
        "voters of a later epoch confirm a snapshot",
        (
            "epaxos.engine.snapshot.confirmation",
            "if self._epoch_log.is_present(manifest.positions[-1]):\n            return",
            "if True:\n            return",
        ),
    ),
    (
        "a-snapshot-across-a-stop",
        "never-confirmed-later",
        "a snapshot is not confirmed once its epoch has ended",
        ("epaxos.engine.snapshot.confirmation", "return copies >= ", "return 0 >= "),
    ),
    (
        "a-dispute-across-a-stop",
        "dispute-forgotten",
        "a disputed snapshot is confirmed once its epoch has ended",
        ("epaxos.engine.snapshot.confirmation", "len(voters) if is_disputed else ", ""),
    ),
    (
        "a-verdict-outlives-a-restart",
        "verdicts-in-memory",
        "a restart forgets that a snapshot was confirmed",
        ("epaxos.engine.snapshot.snapshots", "read_checks(log.get(CHECKS))", "read_checks(None)"),
    ),
    (
        "reset-everywhere",
        "a-divergence-undone",
        "a reset forgets that the state had diverged",
        ("epaxos.engine.snapshot.snapshots", ", (CHECKS, checks)),", ",),"),
    ),
    (
        "m18-late-stop",
        "every-stop-wins",
        "the proposer of a losing Stop is told that it won",
        (
            "epaxos.engine.reconfiguration",
            "self._applier.stop[0]",
            "next((o.batch.name for o in self._admission.in_flight.batches.values()), self._applier.stop[0])",
        ),
    ),
    (
        "m21-cloned-damage",
        "any-hash",
        "a learner gets a snapshot that was never compared",
        (
            "epaxos.engine.snapshot.confirmation",
            " if self._snapshots.check_of(manifest).comparison is Comparison.AGREED else None",
            "",
        ),
    ),
    (
        "a-copy-completes-the-majority",
        "a-copy-of-too-few",
        "a voter gets a snapshot that no majority holds even with its copy",
        (
            "epaxos.engine.snapshot.confirmation",
            "meet_every_quorum(copies, self._n) and not is_disputed",
            "not is_disputed",
        ),
    ),
    (
        "a-copy-completes-the-majority",
        "a-copy-that-a-quorum-misses",
        "two holders of five count as enough, although the other three are a quorum",
        ("epaxos.engine.snapshot.confirmation", "quorum(copies, self._n)", "quorum(copies + 1, self._n)"),
    ),
    (
        "a-copy-reaches-every-quorum",
        "half-is-too-few",
        "a voter of four waits for a third holder, although two are in every quorum",
        ("epaxos.engine.snapshot.confirmation", "quorum(copies, self._n)", "quorum(copies, self._n + 1)"),
    ),
    (
        "a-copy-completes-the-majority",
        "the-copy-does-not-count",
        "a voter waits for a majority that only its own copy can complete",
        ("epaxos.engine.snapshot.confirmation", " or at == lane for at", " for at"),
    ),
    (
        "a-copy-completes-the-majority",
        "a-copy-of-a-dispute",
        "a voter gets a disputed snapshot, and its copy decides the dispute",
        ("epaxos.engine.snapshot.confirmation", " and not is_disputed else self.confirmed()", " else self.confirmed()"),
    ),
    (
        "m22-unaware-voter",
        "voting-without-memory",
        "a promoted learner installs only the state",
        ("epaxos.engine.snapshot.checkpoints", "records | voter_records(epoch_log, epoch, event)", "records"),
    ),
    (
        "m22b-a-learner-as-the-source",
        "no-base-stored",
        "a learner does not store the base of a checkpoint",
        ("epaxos.engine.runner", "{pulled_key(number): base.encode()}", "{}"),
    ),
    (
        "m23-frozen-time",
        "time-never-steps-back",
        "batches are never earlier than the Stop",
        (
            "epaxos.engine.batch_time",
            "return self._clock.time_ms(self._out.now, self._applier.newest_ms)",
            "return max(self._applier.newest_ms, self._clock.time_ms(self._out.now, 0))",
        ),
    ),
    (
        "m24-reload",
        "the-whole-log-for-a-joiner",
        "a joiner replays the log although a snapshot exists",
        ("epaxos.engine.learner.serve", "not pull.executed and self._checkpoints.agreed() is not None", "False"),
    ),
    (
        "s50-a-read-after-the-stop",
        "served-after-the-stop",
        "a read is served from the state at the Stop",
        ("epaxos.engine.runner", "self._serving and epoch_log.following is None", "self._serving"),
    ),
    (
        "the-age-of-a-read-replica",
        "the-age-of-the-source",
        "a learner takes the age of a state that it does not have",
        ("epaxos.engine.learner.serve", " if self._freshness.sccs <= through else None", ""),
    ),
    (
        "a-closed-epoch-is-deleted",
        "deleted-too-early",
        "a closed epoch is deleted at any compaction",
        ("epaxos.engine.learner.cleaner", "oldest = self._epoch_log.at(gone)", "oldest = self._epoch_log.current"),
    ),
    (
        "a-closed-epoch-is-deleted",
        "one-key-space",
        "all epochs write under the same keys",
        ("epaxos.engine.gate", "self._prefix = prefix", "pass"),
    ),
    (
        "a-commit-inside-a-segment",
        "unstaged-halfway",
        "a staged segment is deleted although a part of it waits for the commit of the database",
        ("epaxos.engine.reconfiguration", "        if self._rest is None:\n", "        if True:\n"),
    ),
    (
        "a-commit-inside-a-segment",
        "pulled-past-the-checkpoint",
        "pulled SCCs run after a checkpoint before the database has committed",
        ("epaxos.engine.runner", "            if applier.must_wait:\n", "            if False:\n"),
    ),
    (
        "a-first-snapshot-for-a-database",
        "the-log-for-a-database",
        "a new learner replays the log, and lacks the rows that the databases had before it",
        ("epaxos.engine.learner.serve", "and self._applier.may_have_initial_rows:", "and False:"),
    ),
    (
        "no-first-snapshot-without-a-voter",
        "a-voter-waits-for-a-snapshot",
        "a new voter waits for a first snapshot, whose checkpoint waits for its vote",
        ("epaxos.engine.learner.serve", "peer not in self._peers.lanes and ", ""),
    ),
    (
        "retired-during-a-holdback",
        "held-and-executed",
        "SCCs that are held back count as executed, so a voter that retires never applies them",
        ("epaxos.protocols.execution.holdback", ".without(chain.from_iterable(self.held))", ""),
    ),
    (
        "m08c-half-a-pull",
        "retired-halfway",
        "a voter stops voting with the first answer to a Pull",
        ("epaxos.engine.reconfiguration", "if segment.is_last:", "if segment.sccs:"),
    ),
    (
        "m08e-frozen-sources",
        "one-wait-for-all-sources",
        "the silence of one source lengthens the wait for the next",
        ("epaxos.engine.learner.pull", "self._retries_us.get(peer, 0)", "0, *self._retries_us.values()"),
    ),
    (
        "m08f-late-answers",
        "late-answers-ignored",
        "an answer that comes too late does not lengthen the wait",
        ("epaxos.engine.learner.pull", "min(2 * self._least_retry_us, RETRY_US_MAX)", "RETRY_US"),
    ),
    (
        "m08g-thawed-sources",
        "a-short-wait-too-soon",
        "a slow answer ends the long wait",
        ("epaxos.engine.learner.pull", "2 * (now_us - asked.mono_us)", "0"),
    ),
    (
        "m08g-thawed-sources",
        "a-long-wait-for-ever",
        "a prompt answer does not end the long wait",
        ("epaxos.engine.learner.pull", "2 * (now_us - asked.mono_us)", "RETRY_US_MAX"),
    ),
    (
        "m08h-a-pull-in-vain",
        "a-large-first-window",
        "a voter's first Pull has the usual window",
        ("epaxos.engine.learner.pull", "and not self._through", "and False"),
    ),
    (
        "m08i-after-the-first-window",
        "a-small-window-for-ever",
        "every Pull of a voter has the small window",
        ("epaxos.engine.learner.pull", " and not self._through", ""),
    ),
    (
        "m08i-after-the-first-window",
        "a-window-that-never-grows",
        "the pieces that arrive do not widen the window",
        ("epaxos.engine.learner.pull", "self._arrivals.add(self._out.now.mono_us)", "pass"),
    ),
    (
        "m08i-after-the-first-window",
        "widened-by-short-answers",
        "an answer of a few bytes widens the window by a whole piece",
        ("epaxos.engine.learner.pull", "message.offset + len(message.data) < message.size", "True"),
    ),
    (
        "a-slow-source",
        "loyal-to-a-slow-source",
        "a pull stays with its source however slow that is",
        ("epaxos.engine.learner.pull", "self._sources.prefer(rival)", "pass"),
    ),
    (
        "a-slow-source",
        "rates-forgotten",
        "a pull goes back to a source that was slower",
        ("epaxos.engine.epochs.sources", "share * self.rate(peer, now_us) > to_beat", "True"),
    ),
    (
        "a-silent-rival",
        "a-silent-rival-stays-untried",
        "a pull leaves its source for a frozen peer after every trial",
        ("epaxos.engine.learner.pull", "self._sources.rule_out(source, self._out.now.mono_us)", "pass"),
    ),
    (
        "a-long-round-of-trials",
        "rates-forgotten-within-an-answer",
        "a pull on a narrow link gives up every answer for a peer that it has tried already",
        ("epaxos.engine.learner.pull", "min(now_us, self._waiting_us))", "now_us)"),
    ),
    (
        "a-rival-without-the-log",
        "fetched-from-a-rival",
        "a replica fetches a snapshot although the source that it has left has the log",
        ("epaxos.engine.learner.pull", "if self._outrun is None:", "if True:"),
    ),
    (
        "m08j-two-epochs-behind",
        "a-small-window-in-every-epoch",
        "a voter that is far behind begins each epoch with the small window",
        ("epaxos.engine.learner.pull", " and not self._peers.later(epoch.number + 1)", ""),
    ),
    (
        "m08l-a-voter-as-the-source",
        "pulled-from-the-nearest-learner",
        "a voter pulls from a learner, although another voter has the log",
        ("epaxos.engine.epochs.sources", "peer not in self._peers.lanes, ", ""),
    ),
    (
        "m08k-a-small-answer",
        "measured-by-a-small-answer",
        "a prompt answer to the small window ends the long wait",
        ("epaxos.engine.learner.pull", "request.is_small and answer.behind", "False"),
    ),
    (
        "m08d-a-pull-resumes",
        "staged-again",
        "a restarted voter pulls what it has staged",
        ("epaxos.engine.learner.staging", 'self._count(LogSegment.decode(b"".join(chunks.values())))', "pass"),
    ),
    (
        "m08d-a-pull-resumes",
        "staged-over",
        "a restarted voter overwrites what it has staged",
        ("epaxos.engine.learner.staging", "series, self._sequence, _ =", "series, _, _ ="),
    ),
    (
        "reset-while-retired",
        "retired-without-a-state",
        "a retired voter never fetches",
        (
            "epaxos.engine.snapshot.checkpoints",
            "self.has_state and self._epoch_log.is_leaving",
            "self._epoch_log.is_leaving",
        ),
    ),
    (
        "unknown-is-not-requeued",
        "requeued-after-unknown",
        "a command is proposed again after its client was answered",
        (
            "epaxos.engine.batching.in_flight",
            "if slice_.waiter is not None:  # its client still waits",
            "from epaxos.engine.submission import NO_CLIENT\n"
            "                slice_.waiter = slice_.waiter or NO_CLIENT\n                if True:",
        ),
    ),
    (
        "preflight-silence",
        "counts-dead-voters",
        "the preflight check counts voters without a link",
        (_PREFLIGHT, "if self._is_linked(peer):\n            return None", "return None"),
    ),
    (
        "preflight-silence",
        "any-learner-is-promoted",
        "a new voter need not be fit itself",
        (_PREFLIGHT, "if found := _first(unhealthy[peer] for peer in new):", "if found := None:"),
    ),
    (
        "preflight-lag",
        "counts-lagging-voters",
        "a voter that lags counts as fit",
        (_PREFLIGHT, "return report.executed >= self._meter.most_executed() or", "return True or"),
    ),
    (
        "preflight-no-state",
        "automatic-change-during-a-fetch",
        "a change that no operator has asked for leaves a voter behind that lacks its state",
        (_PREFLIGHT, "if self._is_linked(peer) and self._meter.report(peer).lacks_state:", "if False:"),
    ),
    (
        "preflight-new-lag",
        "a-new-lag-is-small",
        "a voter that was caught up a moment before the request counts as fit",
        (_PREFLIGHT, ".is_small(now_us, rtt_us, asked_us)", ".is_small(now_us, rtt_us, None)"),
    ),
    (
        "preflight-cut-off-source",
        "lag-by-the-source",
        "a learner that has all of its source counts as caught up",
        (_PREFLIGHT, "if report.executed is None:", "if report.executed is None or peer not in peers.voters:"),
    ),
    (
        "preflight-disks",
        "ignores-pressure",
        "a quorum with full disks counts as fit",
        (_PREFLIGHT, "return _without_quorum(pressed, needed(following))", "return None"),
    ),
    (
        "preflight-disks",
        "no-repair-under-pressure",
        "a cluster with full disks cannot replace them",
        (_PREFLIGHT, "pressed.count(None) >= unpressed", "False"),
    ),
    (
        "preflight-disks",
        "any-repair-under-pressure",
        "the last voter with disk space can be removed",
        (_PREFLIGHT, "pressed.count(None) >= unpressed", "True"),
    ),
    (
        "preflight-hung-disk",
        "counts-hung-disks",
        "a disk that completes no write is not reported",
        ("epaxos.engine.health_meter", "is_waiting and now_us - since_us > LAG_MAX_US", "False"),
    ),
    (
        "preflight-memory",
        "promoted-without-memory",
        "a learner's memory is not looked at",
        (_PREFLIGHT, "if report.is_memory_full:", "if False:"),
    ),
    (
        "preflight-clocks",
        "any-clock-will-do",
        "a voter with a wrong clock counts as fit",
        (_PREFLIGHT, "abs(skew_us) <= SKEW_MAX_US", "True"),
    ),
    (
        "preflight-links",
        "links-of-the-proposer",
        "only the links of the proposer are looked at",
        (_PREFLIGHT, "if links is None or peer == self._peers.me:", "if True:"),
    ),
    (
        "a-switch-beside-a-stop",
        "a-switch-that-a-stop-voids",
        "a switch after a Stop in one SCC has no effect",
        (
            "epaxos.engine.apply.applier",
            "version > self.sessions.machine_version:",
            "version > self.sessions.machine_version and self.stop is None:",
        ),
    ),
    (
        "a-change-keeps-the-leader",
        "the-proposer-leads",
        "a change moves the leader to the replica that proposes it",
        ("epaxos.engine.epochs.peer_states", "peer == leader, ", ""),
    ),
)
"""(file, name, story, edit)"""

_ALSO_IN_SEEDS: Final = {"pulled-twice": "m08b-retired-for-good", "requeued-last": "m09-pipeline"}
"""Mutants that seeds find too, and their files."""

EPOCHS: Final = (
    *((f"epochs/{file}", Mutant(name=name, story=story, edits=(edit,))) for file, name, story, edit in _ROWS),
    *((f"epochs/{_ALSO_IN_SEEDS[mutant.name]}", mutant) for mutant in MUTANTS if mutant.name in _ALSO_IN_SEEDS),
)
