"""Bugs in rules that no scenario file can reach, each with a test that must fail."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import WITHIN_S
from tests.mutants.by_seeds import process
from tests.support.modules import MODULES

RUN = """
import json, runpy, sys, pytest
runpy.run_path(sys.argv[1])["install"]([json.loads(sys.argv[2])])
sys.exit(pytest.main(["-xq", "--tb=short", "-p", "no:cacheprovider", *sys.argv[3:]]))
"""

MUTANTS = {
    "a-stale-read-sees-half-a-turn": (
        "log/stale_reads turn_that_has_failed",
        "node.driver",
        "or self._is_in_turn or",
        "or",
    ),
    "a-stale-query-has-the-context-of-its-caller": (
        "log/stale_reads with_and_without_a_turn",
        "node.driver",
        "self._turns_context.run(self.hosted.read_between_turns, query)",
        "self.hosted.read_between_turns(query)",
    ),
    "a-snapshot-has-no-long-result": (
        "sessions/retry_s also_after_a_fetch",
        "engine.snapshot.checkpoints",
        "freeze(spare_bytes=self.space.spare_bytes)",
        "freeze()",
    ),
    "long-results-fill-the-disk": (
        "sessions/long_results spare_disk",
        "engine.apply.applier",
        "spare_bytes // DISK_SHARE",
        "spare_bytes",
    ),
    "long-results-fill-the-memory": (
        "sessions/long_results eighth_of_the_memory",
        "engine.sessions.session_table",
        "memory_bytes // MEMORY_SHARE",
        "memory_bytes",
    ),
    "a-database-forgets-its-results": (
        "sessions/long_results through_a_restart",
        "engine.apply.applier",
        "verdict is None and reply is not None",
        "False",
    ),
    "an-idle-caller-sends-no-receipt": (
        "sessions/long_results is_no_entry",
        "node.calls.retries",
        "if session.owes_receipt and ",
        "if False and ",
    ),
    "a-list-gets-the-number-of-a-receipt": (
        "sessions/long_results through_outages",
        "node.calls.many",
        "self._executed, fifo=True))",
        "self._executed, fifo=True))\n            return",
    ),
    "an-idle-worker-sends-no-receipt": (
        "objects/shared_calls one_receipt",
        "client.objects",
        "self._owed_receipts.add(session)",
        "pass",
    ),
    "a-voter-without-a-state-keeps-its-receipt": (
        "objects/shared_calls receipt_on",
        "node.deploys.forwarding",
        "if not self.only_votes:",
        "if True:",
    ),
    "a-restore-expects-the-results-that-it-logs": (
        "log/large_results another_log_bytes",
        "engine.apply.applier",
        "logged = logged_replies(replies, self._logged_bytes_max)",
        "logged = self._batch_replies.get(self.sccs << SCC_BITS, ())",
    ),
    "a-result-is-dropped-between-two-attempts": (
        "objects/shared_calls attempt_has_timed_out",
        "engine.sessions.session_table",
        "if self.holds_long_results and",
        "if False and",
    ),
    "only-the-origin-of-a-session-holds-its-long-results": (
        "objects/deploys peer_is_killed",
        "engine.sessions.session_table",
        "if self.holds_long_results and",
        "if session.submitted and",
    ),
    "a-worker-loses-long-results-in-a-deploy": (
        "objects/shared_calls drops_its_state",
        "engine.sessions.session_table",
        "if self.holds_long_results and",
        "if stamp.session.is_private and",
    ),
    "a-hung-leader-shuts-a-follower-out": (
        "network/hung_leader restarted_follower and raft",
        "node.health.readiness",
        "self.own.submit_test()",
        "pass",
    ),
    "an-offer-names-no-disk": (
        "client/remote_log past_a_damaged_entry",
        "node.embedding.consumer_port",
        "LogTruncated(refusal.after, first, cause)",
        "LogTruncated(refusal.after, refusal.first, cause)",
    ),
    "an-offer-hides-its-own-gap": (
        "client/remote_log past_a_damaged_entry",
        "node.embedding.consumer_port",
        "cause = OTHER_ORDER_WITH_GAP",
        "pass",
    ),
    "later-damage-spoils-an-offer": (
        "client/remote_log after_the_next_checkpoint",
        "node.embedding.consumer_port",
        "if Position.parse(reader.position).checkpoint == checkpoint:",
        "if True:",
    ),
    "a-consumer-never-returns": (
        "client/remote_log returns_to_its_near",
        "client.log",
        "if may_move and",
        "if False and",
    ),
    "a-follower-returns-to-a-checkpoint-that-it-has-passed": (
        "client/remote_log each_entry_once",
        "client.log",
        "if not entries and self._checkpoint >= end.checkpoint:",
        "if not entries and self._checkpoint == end.checkpoint:",
    ),
    "follow-takes-the-cursor-of-any-disk-for-its-start": (
        "objects/objects calls_of_another_disk",
        "objects.changes",
        " and Position.parse(entry.position).scope == first.scope",
        "",
    ),
    "all-followers-dial-at-once": (
        "client/remote_log share_a_processor",
        "client.lines",
        "trio.Semaphore(DIALS_MAX)",
        "trio.Semaphore(1000)",
    ),
    "each-dial-waits-for-a-silent-replica": (
        "client/remote_log silent_replica_together",
        "client.lines",
        "if self._dial_errors.get(at) is before:",
        "if True:",
    ),
    "a-queue-of-dials-is-an-outage": (
        "client/remote_log dial_has_failed",
        "client.lines",
        "end_s = max(end_s, self._dialed_s + self.timeout_s)",
        "pass",
    ),
    "empty-pages-put-off-a-deadline": (
        "client/remote_log limit_of_connections",
        "client.lines",
        "self._dialed_s + self.timeout_s",
        "self._answered_s + self.timeout_s",
    ),
    "a-reply-has-one-deadline": (
        "client/remote_log narrow_link",
        "node.embedding.admin_port",
        "PIECE_BYTES: Final = 1 << 16",
        "PIECE_BYTES: Final = 1 << 30",
    ),
    "shared-calls-outlive-their-callers": (
        "objects/shared_calls callers_have_left",
        "objects.call_coalescer",
        "self.carried.leave()",
        "pass",
    ),
    "appends-that-are-partly-added-are-rejected": (
        "client/remote_log partly_rejected",
        "node.embedding.plain_log_port",
        "len(errors) == len(outcomes) and all(",
        "errors and all(",
    ),
    "an-edit-replays-after-a-crash": (
        "machines/edited_machines after_a_crash_of_all and 1",
        "engine.core",
        "        self._check_releases()\n",
        "",
    ),
    "a-learner-blocks-the-last-snapshot": (
        "machines/edited_machines gives_way",
        "node.deploys.handover",
        "self._unpin_learners(driver)",
        "pass",
    ),
    "a-stop-takes-no-snapshot": (
        "machines/edited_machines after_a_clean_stop and 1",
        "node.node",
        "await self._handover.stop()",
        "pass",
    ),
    "an-edit-runs-an-unrecorded-write": (
        "machines/edited_machines just_before_a_crash",
        "machines.opaque",
        "self.check_write(batch)",
        "pass",
    ),
    "an-edit-fetches-too-early-a-snapshot": (
        "machines/edited_machines follows_the_last_write",
        "engine.apply.releases",
        "error.checkpoint = checkpoint + 1",
        "pass",
    ),
    "an-edit-runs-a-write-of-an-unknown-release": (
        "machines/edited_machines left_the_record and False",
        "engine.apply.releases",
        "self._machine.version <= run.machine_version",
        "False",
    ),
    "a-skip-reaches-no-script-through-another-key": (
        "disks/skipped_tries another and key",
        "node.backup.restore",
        "changed |= writes",
        "changed |= set() if depends else writes",
    ),
    "a-closing-cluster-takes-writes": (
        "machines/edited_machines stops_under_load",
        "node.stop",
        "has_release and closing and",
        "False and",
    ),
    "history-without-results": (
        "log/retention outlast_a_new_disk and epaxos",
        "engine.log.pages",
        "frozenset(voids), *later)",
        "frozenset(voids))",
    ),
    "results-fill-the-disks-queue": (
        "log/large_results overrun and stalled and epaxos",
        "engine.apply.applier",
        "return self.reply_sizes.await_disk or ",
        "return ",
    ),
    "results-of-a-pull-fill-the-queue": (
        "log/large_results overrun and another and raft",
        "engine.runner",
        "            if applier.must_wait:\n",
        "            if False:\n",
    ),
    "batches-ignore-results": (
        "log/large_results admission_cuts",
        "engine.batching.admission",
        "if batch_writes is not None:",
        "if False:",
    ),
    "a-missing-result-is-none": (
        "log/large_results log_lacks",
        "engine.apply.applied_log",
        "        if self._lacks_result:\n            raise",
        "        if False:\n            raise",
    ),
    "an-older-backup-has-other-results": (
        "log/large_results whichever and older-older",
        "engine.apply.results",
        "within(replies, SUMMED_BYTES), ",
        "",
    ),
    "a-search-passes-a-missing-group": (
        "log/stored_index damaged_record and group",
        "engine.log.stored_index",
        "if start > reached:",
        "if False:",
    ),
    "a-start-passes-a-gap-in-the-journal": (
        "log/stored_index damaged_record and journal",
        "engine.log.stored_index",
        "if start != self.end or not found:",
        "if not found:",
    ),
    "a-merge-repeats-own-batches": (
        "log/merged_history second_fetch and epaxos and PlainLog",
        "engine.log.merge",
        "executed.add(logged.batch.name)",
        "pass",
    ),
    "a-merge-renumbers": (
        "log/merged_history second_fetch and raft and PlainLog",
        "engine.log.pages",
        "cursor + unused, Batch",
        "cursor, Batch",
    ),
    "a-fetch-takes-the-whole-history": (
        "log/merged_history only_what_it_lacks",
        "engine.snapshot.history_offer",
        "if isinstance(room, RoomAfter) and (joints",
        "if False and (joints",
    ),
    "a-merge-needs-no-room": ("log/merged_history without_room", "engine.snapshot.merger", " + own_bytes", ""),
    "a-repair-deletes-the-fetched-history": (
        "log/merged_history damage_in_the_own",
        "engine.snapshot.repair",
        "0 if retained else max(undeleted.values(), default=0)",
        "0 if retained else max(filter(None, covering.values()), default=0)",
    ),
    "deleted-entries-pass-for-reads": (
        "log/deleted_reads stays_valid and nothing and raft",
        "engine.log.log_history",
        "cursor < first and self.deleted.cursor <= cursor",
        "cursor < first",
    ),
    "fetched-entries-pass-for-reads": (
        "log/deleted_reads stays_valid and disk and raft",
        "engine.log.log_history",
        "while end > self.first_cursor:",
        "while False:",
    ),
    "a-session-is-reused-too-soon": (
        "log/many_proposals after_a_cancelled",
        "node.calls.abandoned",
        " and self._dispatcher.last_executed(session.id) == sent:",
        ":",
    ),
    "unanswered-openings-are-forgotten": (
        "sessions/retry_s after_its_deadline",
        "node.calls.retries",
        "if isinstance(opening.error, Unknown):",
        "if False:",
    ),
    "abandoned-sessions-stay": (
        "log/many_proposals copies_never_come",
        "node.calls.abandoned",
        "while len(self._sent) >= self._most:",
        "while False:",
    ),
    "history-of-a-diverged-state": (
        "log/retention diverged_state",
        "engine.snapshot.retention",
        "if is_wrong else {}",
        "if False else {}",
    ),
    "history-short-learner-promoted": (
        "log/retention is_not_promoted",
        "engine.preflight",
        "if report.is_history_short and first is not None",
        "if False and first is not None",
    ),
    "history-follower-stays-behind": (
        "log/key_index pass_checkpoints",
        "node.key_followers",
        "self._waiting if has_checkpoint else",
        "self._waiting if False else",
    ),
    "a-change-without-a-quorum": (
        "members/members would_lose_the_quorum",
        "engine.preflight",
        "None if is_heard else _no_answer(name)",
        "None",
    ),
    "settled-by-an-old-stop": (
        "members/preflight settle_at_a_voter",
        "node.membership.steps",
        "if await self._propose(job, following):",
        "if await self._propose(job, following) or job.change == ChangeRequest():",
    ),
    "a-dry-run-proposes": (
        "members/preflight dry_run_gives",
        "node.membership.steps",
        "job.is_dry_run or self._is",
        "self._is",
    ),
    "done-before-the-entry": (
        "members/members may_go_when",
        "node.membership.steps",
        "await self._await_entry(job, following)",
        "pass",
    ),
    "no-rollback-check-for-joiners": (
        "members/members old_copy_of_a_joined",
        "node.peers.rollback_check",
        "if not (why_not or self._outdated):",
        "if mine.is_initial_member and not (why_not or self._outdated):",
    ),
    "a-used-machine-is-reloaded": (
        "members/members m24",
        "node.incarnation",
        "self.driver.engine.applied.last_scc",
        "False",
    ),
    "refused-on-agreeing": (
        "members/upgrades m19",
        "node.peers.cluster_version",
        "newest >= self._announced",
        "newest >= self._peer_records.agreed",
    ),
    "an-earlier-release-stays": (
        "members/upgrades left_out",
        "node.peers.cluster_version",
        "newest >= self._announced",
        "True",
    ),
    "heard-before-the-refusal-is-durable": (
        "members/upgrades takes_no_message",
        "node.peers.cluster_version",
        "self._announced > max(self.number, everywhere)",
        "False",
    ),
    "a-backup-without-a-barrier": (
        "disks/backup lagging_replica",
        "node.backup.export",
        "self._put(BeginBackup(export, 0, pack_barrier(), 1, deadline_us, export.owner, export.pinned))",
        "self._put(BeginStaleBackup(export, export.owner, export.pinned))",
    ),
    "sessions-outlive-a-restore": ("disks/restore m10", "node.backup.restore", "[END_ALL]", "[]"),
    "session-numbers-start-over": ("disks/restore m10", "node.backup.restore", " base=base,", ""),
    "only-known-locks-are-raised": ("disks/restore m11", "kv.fencing", "or 0) <", "or 2^53) <"),
    "a-base-from-the-backup": ("disks/restore m12", "node.backup.restore", "time.time_ns() // 1_000, ", ""),
    "a-restored-replica-serves-alone": (
        "disks/restore m17",
        "node.membership.role",
        "self.is_voter and not self.is_restoring",
        "self.is_voter",
    ),
    "skipped-though-applied": (
        "disks/restore m28",
        "node.backup.restore",
        "standing is Standing.APPLIED and not force",
        "False",
    ),
    "a-retry-is-not-skipped": (
        "disks/restore omits_the_retries",
        "node.backup.restore",
        "self._retried.add(stamp[:2])",
        "pass",
    ),
    "an-old-copy-votes": (
        "disks/restore old_copies",
        "node.backup.survivors",
        " and _is_current(path, identity, log, identities)",
        "",
    ),
    "a-diverged-snapshot-is-recovered": (
        "disks/recover_command last_agreed",
        "node.backup.recover",
        " or each.comparison is Comparison.DIVERGED",
        "",
    ),
    "a-stored-majority-is-ignored": (
        "disks/recover_command decides_a_dispute",
        "node.backup.recover",
        "stored or {",
        "{",
    ),
    "a-dispute-is-forgotten": (
        "disks/recover_command one_side",
        "engine.snapshot.confirmation",
        "found = Comparison.DISPUTED",
        "continue",
    ),
    "damage-heals": (
        "disks/recover_command damage_lasts",
        "node.backup.recover",
        "max(doubt, _without",
        "max(Doubt.NONE, _without",
    ),
    "a-coin-decides": (
        "disks/recover_command equal_claim",
        "node.backup.recover",
        "return Doubt.CONTESTED",
        "return Doubt.DISPUTED",
    ),
    "complete-despite-a-dispute": ("disks/recover_command one_side", "node.backup.recover", " and not is_disputed", ""),
    "an-overwritten-snapshot": (
        "disks/recover_command overwritten",
        "node.backup.recover",
        " and self._is_intact(each)",
        "",
    ),
    "a-gap-in-the-log": ("disks/recover_command before_a_gap", "node.backup.recover", "[0] > reached", "[0] < 0"),
    "the-log-begins-late": (
        "disks/recover_command gives_way",
        "node.backup.recover",
        "applied, after,",
        "applied, after + 1,",
    ),
    "a-quorum-without-a-barrier": (
        "disks/recover_command only_voted",
        "node.backup.survivor_engines",
        "while not any(each.has_passed_barrier for each in self.replicas):",
        "while len(self.voters) < 2:",
    ),
    "commits-need-a-majority": (
        "disks/recover_command flexible",
        "node.backup.recover",
        "smallest = min(",
        "smallest = max(",
    ),
    "forks-are-merged": (
        "disks/recover_command bootstrapped_again",
        "node.backup.survivors",
        "!= disk for member",
        "is None for member",
    ),
    "strangers-are-merged": (
        "disks/recover_command bootstrapped_again",
        "node.backup.survivors",
        "return is_informed and",
        "return 0 and",
    ),
    "an-empty-initial_member-votes": (
        "disks/recover_command met_no_peer",
        "node.backup.survivors",
        "return False  # an initial member",
        "pass  #",
    ),
    "the-arguments-decide": (
        "disks/recover_command order_of",
        "node.backup.survivors",
        "lambda each: each.rank",
        "lambda each: 0",
    ),
    "a-disputed-backup": (
        "disks/backup avoids_a_disputed",
        "engine.snapshot.backups",
        "else (None, False)",
        "else (head, False)",
    ),
    "a-sole-initial_member-is-deaf": (
        "members/bootstrap has_grown",
        "node.peers.rollback_check",
        "len(names) == 1 and",
        "False and",
    ),
    "a-majority-bootstraps": (
        "members/bootstrap empty_directories_wait",
        "node.peers.bootstrap",
        "bool(self._others) and not has_linked and self.cluster_id != me.cluster",
        "False",
    ),
    "a-link-before-all-have-the-id": (
        "members/bootstrap has_stored_the_id",
        "node.peers.bootstrap",
        "theirs.disk != known.disk or theirs.home == self.cluster_id",
        "True",
    ),
    "an-id-before-all-propose-it": (
        "members/bootstrap blocked_link",
        "node.peers.bootstrap",
        "self.proposal and not self._dissenting()",
        "self.proposal",
    ),
    "a-view-is-kept-for-ever": (
        "disks/memory_backup abandoned",
        "engine.core",
        "self._backups.end_from_memory()",
        "self._backups.wake_us = NEVER",
    ),
    "an-old-view-is-read": (
        "disks/memory_backup second_view",
        "engine.snapshot.checkpoints",
        'self.end_memory_copy("a checkpoint has overtaken the backup: take it again")',
        "pass",
    ),
    "read-before-the-commit": (
        "disks/memory_backup database_commits",
        "engine.snapshot.memory_copy",
        "self._cutting is None or self._applier.unviewed is None",
        "True",
    ),
    "a-pause-ends-the-quorum": (
        "disks/memory_backup health_names and paxos",
        "node.observe.health",
        ' if leads or not each.get("damage")}',
        "}",
    ),
    "a-latecomer-bootstraps-alone": (
        "machines/versioned_machines latecomer",
        "node.deploys.rollout",
        "self.is_bootstrapping and roster.has_quorum",
        "self.is_bootstrapping",
    ),
    "a-learner-must-call-at-once": (
        "machines/versioned_machines read_replica_of_any",
        "node.deploys.rollout",
        "for name, disk in met if",
        "for name, disk in () if",
    ),
    "a-new-cluster-awaits-a-crashed-voter": (
        "machines/versioned_machines has_just_left",
        "node.deploys.rollout",
        " if disk not in not_awaited]",
        "]",
    ),
    "a-new-cluster-awaits-no-unseen-voter": (
        "machines/versioned_machines dial_backs_off",
        "node.deploys.rollout",
        " if each.report.peer or each.lost_s > -math.inf]",
        "]",
    ),
    "only-linked-learners-count": (
        "machines/versioned_machines read_replica_of_any",
        "node.deploys.rollout",
        "for disk in each.report.expected]",
        "for disk in ()]",
    ),
    "a-voter-tells-of-no-returning-learner": (
        "machines/versioned_machines never_met",
        "node.deploys.rollout",
        "linked.union(disk for _, disk in self._roster.met_since(self._returns_since_s))",
        "linked",
    ),
    "fifo-releases-no-number": (
        "sessions/session_numbers abandoned_number",
        "node.calls.session",
        "if has_gap or any(",
        "if self._fifo or any(",
    ),
    "a-restore-switches-alone": (
        "machines/versioned_machines of_a_restore",
        "node.deploys.rollout",
        "self._roster.newest.restored",
        "False",
    ),
    "a-snapshot-without-the-machine": (
        "machines/missing_machine keeps_state",
        "machines.hosted",
        "if why := self.why_missing():",
        'if why := "":',
    ),
    "an-empty-snapshot-proves-no-state": (
        "machines/missing_machine snapshot_alone",
        "node.deploys.missing_machine",
        "has_only_barriers and ",
        "",
    ),
    "a-wiped-voter-promotes-itself": ("members/latecomers was_met", "node.membership.role", " if not each.disk)", ")"),
    "snapshots-in-vain": (
        "machines/snapshot_versions source",
        "engine.snapshot.checkpoints",
        " or self.are_versions_mixed",
        "",
    ),
    "a-ttl-begins-by-a-disputed-clock": (
        "../unit/engine/engine_expiry two_clocks_disagree",
        "engine.batching.admission",
        "is_disputed or not time_ms",
        "not time_ms",
    ),
    "clocks-are-never-disputed": (
        "../unit/engine/engine_expiry two_clocks_disagree",
        "engine.cluster_clock",
        "return is_one_unheard and",
        "return False and",
    ),
    "a-jump-disputes-the-time": (
        "../unit/engine/clock disputes_nothing",
        "engine.cluster_clock",
        "return is_one_unheard and",
        "return",
    ),
    "a-dispute-holds-plain-commands": (
        "../unit/engine/engine_expiry only_timed_commands",
        "engine.batching.admission",
        "self._place_untimed(pass_, slice_, kind, mask)",
        "STAYS",
    ),
    "a-stop-waits-for-a-blocked-client": (
        "store/clean_stop waiting_clients",
        "kv.server.connection",
        "self._gateway.blocked_clients.unblock(self._client.id, NO_REPLY)",
        "pass",
    ),
    "a-stop-drops-a-call": (
        "store/clean_stop of_a_worker",
        "node.embedding.object_port",
        "self.owes_replies()",
        "False",
    ),
    "a-stop-leaves-at-once": (
        "store/cluster_stops lose_no_job and factory and in_turn",
        "node.node",
        "await stay_while_needed(self._serving[0], until_s)",
        "pass",
    ),
    "a-stop-leaves-a-pop-behind": (
        "store/cluster_stops slow_pop and factory",
        "node.stop",
        "closing and front_ends.holds_elements",
        "False",
    ),
    "a-stop-leaves-an-unsent-job-behind": (
        "store/cluster_stops is_stuck and factory and together",
        "kv.server.blocking",
        "self.awaits_quorum or bool(self._unsent)",
        "self.awaits_quorum",
    ),
    "pops-begin-while-closing": (
        "store/cluster_stops lose_no_job and factory and in_turn",
        "node.stop",
        "front_ends.hold_pops(closing)",
        "pass",
    ),
    "a-stop-does-not-linger": ("store/clean_stop in_the_kernel", "kv.server.gateway", "await _linger(under)", "pass"),
    "a-new-connection-overtakes": (
        "client/client_moves across_a_move",
        "client.route",
        "await each.wait_answered()",
        "pass",
    ),
    "a-reply-excuses-a-slow-disk": ("client/client_moves slow_disk", "client.route", "not lags and ", ""),
    "a-restore-trusts-its-only-clock": (
        "../unit/engine/epochs by_its_own_clock",
        "engine.batch_time",
        "configuration.restored:\n            return 0",
        "configuration.restored:\n            pass",
    ),
    "a-committed-mark-starts": (
        "../unit/machines/marks committed_mark",
        "machines.marks",
        "if position.startswith(_MARK):",
        "if False:",
    ),
    "one-mark-for-a-transaction": (
        "../unit/machines/marks rollback_after_commit",
        "machines.marks",
        "self._marks += 1",
        "pass",
    ),
    "a-refusal-is-not-checked": (
        "../unit/machines/marks rollback_after_commit",
        "machines.marks",
        "            self._check()\n            raise",
        "            raise",
    ),
    "an-idle-read-is-not-checked": (
        "../unit/machines/marks forgotten_commit",
        "machines.marks",
        "read_position())) == self._expected:",
        "read_position())) is not None:",
    ),
    "a-new-disk-takes-any-format": (
        "machines/format_rollbacks every_start",
        "machines.opaque",
        "if version > max(",
        "if False and max(",
    ),
    "a-replay-may-give-other-results": (
        "machines/other_results until_that_change",
        "engine.apply.results",
        "if not (self.is_doubtful or self.is_intended):",
        "if False:",
    ),
    "a-restart-ends-a-doubt": (
        "machines/other_results outlasts_a_restart",
        "engine.snapshot.disputes",
        "is_in_doubt=bool(self.doubt)",
        "is_in_doubt=False",
    ),
    "a-database-commits-before-the-refusals": (
        "log/late_refusals database and not 1000",
        "engine.core",
        "(self.applier.is_full or len(",
        "(len(",
    ),
    "exec-trusts-a-late-watch": (
        "store/gateway_transactions watch_with_unknown",
        "kv.server.connection",
        "self._transactions.distrust_marks()",
        "pass",
    ),
    "exec-ignores-a-refused-watch": (
        "store/gateway_transactions after_refused_watch",
        "kv.server.transaction",
        "is_watch and not self.is_open",
        "False",
    ),
    "a-late-volume-is-overwritten": (
        "disks/lost_directory mounted_after",
        "storage.directory",
        "if self._is_covered():",
        "if False:",
    ),
    "a-damaged-source-forces-a-fetch": (
        "disks/damaged_plain_log last_copy and epaxos-3",
        "engine.learner.serve",
        "if not (checkpoints.retained.is_archive and pull.executed):",
        "if True:",
    ),
    "the-last-copy-leaves": (
        "disks/damaged_plain_log only_a_stopped_one",
        "engine.preflight",
        " or self._check_last_copy(before, after, asked_us)",
        "",
    ),
    "a-lost-voter-must-stay": (
        "disks/damaged_plain_log only_a_stopped_one",
        "engine.preflight",
        "peer not in after and self._is_linked(peer)",
        "peer not in after",
    ),
    "a-bad-page-is-intact": (
        "disks/damaged_plain_log only_a_stopped_one",
        "engine.snapshot.repair",
        " or self._has_bad_page",
        "",
    ),
    "a-short-learner-is-promoted": (
        "disks/damaged_plain_log displaces_no_whole",
        "engine.preflight",
        "self._check_new_histories(before, new) or ",
        "",
    ),
    "a-short-log-is-a-copy": (
        "disks/damaged_plain_log displaces_no_whole",
        "engine.preflight",
        "elif report.is_history_short:",
        "elif False:",
    ),
    "a-lagging-voter-is-a-copy": (
        "disks/damaged_plain_log lags_for_good",
        "engine.preflight",
        "elif self._check_lag(peer, name, asked_us):",
        "elif report.lacks_state:",
    ),
    "a-restart-ends-the-alarm": (
        "disks/damaged_plain_log alarm_outlasts",
        "engine.snapshot.repair",
        "dict.fromkeys(self._stored, NEVER)",
        "{}",
    ),
    "a-learner-copies-the-damaged": (
        "disks/damaged_plain_log waits_for_the_others",
        "engine.snapshot.send",
        "now_us < self._cut_off_us + CHOICE_US",
        "False",
    ),
    "an-ended-epoch-stays-whole": (
        "disks/compactor compacted_part",
        "engine.compactor",
        "epoch_log.erase(epoch, position.low_watermark, count)",
        "{}",
    ),
    "a-retired-voter-keeps-its-log": (
        "disks/compactor pulled_end",
        "engine.learner.cleaner",
        "self._ranges += _ranges_of(oldest)",
        "pass",
    ),
    "missed-slots-are-counted": (
        "disks/compactor fetch_has_replaced",
        "protocols.epaxos.garbage",
        "self._skip_missed(lane)",
        "pass",
    ),
    "a-minority-has-everything": (
        "disks/restore old_copies",
        "node.backup.recover",
        "smallest > last.n",
        "smallest >= last.n",
    ),
    "salvaged-after-the-stop": ("disks/backup after_a_committed_stop", "node.backup.recover", "if ends:", "if False:"),
    "complete-despite-a-stop": (
        "disks/backup after_a_committed_stop",
        "node.backup.recover",
        " and not self._has_open_stop",
        "",
    ),
    "a-lagging-follower-never-joins": (
        "network/slow_leader catches_up_helps and raft",
        "protocols.leader.protocol",
        "self.slow_leader.on_padding()",
        "pass",
    ),
    "a-lagging-follower-joins-any-campaign": (
        "network/slow_leader does_not_join and raft",
        "protocols.leader.slow_leader",
        "max(self._slow_us, self._stalled_us)",
        "max(self._slow_us, self._stalled_us, self.state.now.mono_us - self._behind_us)",
    ),
    "loyal-to-a-slow-coordinator": (
        "network/catching_up leaves_a_coordinator",
        "protocols.epaxos.catchup",
        "self._slow.add(lane)",
        "pass",
    ),
    "an-outage-counts-as-a-wait-for-history": (
        "log/plain_log outage_of and True",
        "engine.snapshot.history_offer",
        "min(now_us - self._answered_us, POLL_US)",
        "now_us - self._answered_us",
    ),
    "preparing-is-no-progress": (
        "../unit/engine/history_offer peer_prepares",
        "engine.snapshot.history_offer",
        "progress_us >= self._answered_us",
        "progress_us > self._answered_us",
    ),
    "a-search-without-an-end": (
        "network/thin_sites among_equal_peers",
        "engine.snapshot.rivals",
        "(is_spent and not has_slowed)",
        "False",
    ),
    "a-search-that-never-resumes": (
        "network/thin_sites source_that_turns_thin",
        "engine.snapshot.rivals",
        "(is_spent and not has_slowed)",
        "is_spent",
    ),
    "a-rival-loses-for-good": (
        "network/thin_sites tries_a_peer_again",
        "engine.snapshot.rivals",
        "trial_us, MEMORY_US)",
        "trial_us)",
    ),
    "idle-time-counted-at-ticks": (
        "operation/slow_replicas between_idle_ticks",
        "protocols.epaxos.protocol",
        "self.chooser.measured(event)",
        "pass",
    ),
}
"""Name -> (the file and a part of the name of the test, module, right text, wrong text)."""


def test_every_mutant_of_the_node_fits_the_code() -> None:
    counts = {name: MODULES[f"epaxos.{each[1]}"].read_text().count(each[2]) for name, each in MUTANTS.items()}
    assert {name: count for name, count in counts.items() if count != 1} == {}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_dies(name: str, tmp_path: Path) -> None:
    test, module, right, wrong = MUTANTS[name]
    file, words = test.split(maxsplit=1)
    path = Path(__file__).parent / file
    chosen = [path.with_name(f"test_{path.name}.py"), "-k", words, f"--basetemp={tmp_path}"]
    line = [sys.executable, "-c", RUN, process.__file__, json.dumps([f"epaxos.{module}", right, wrong]), *chosen]
    done = subprocess.run(line, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    print(done.stdout, done.stderr)
    assert "1 failed" in done.stdout and "a mutant needs exactly one" not in done.stdout
