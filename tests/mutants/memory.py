"""A mutant for each rule of memory and of the disk's reserve, with the test that kills it and that test's arguments.

The simulator has no memory to run out of, so these rules have direct tests. `test_memory.py` runs them.
"""

from typing import Final

from epaxos.command import LAST_VERSION, TRIES_SINCE
from epaxos.kv.machine import PyKv
from tests.integration.operation import test_memory_limit as limit_tests
from tests.mutants.by_seeds import Mutant
from tests.unit.engine import test_memory as engine, test_pressure as disk
from tests.unit.kv import test_allowance as kv, test_room as room, test_whole_transactions as transactions

_MIB: Final = 1 << 20
_BATCHING: Final = "engine.batching."
_MEMORY: Final = "engine.batching.memory."
_ROWS: Final = {
    # -- the free memory
    "peers-do-not-count": (
        (_MEMORY + "gauge", "min(least_bytes, max(0, peer_bytes - lost_bytes))", "least_bytes"),
        engine.test_admission_judges_by_the_poorest_voter,
        LAST_VERSION,
    ),
    "peers-lose-nothing": (
        (_MEMORY + "gauge", "peer_bytes - lost_bytes", "peer_bytes"),
        engine.test_a_peer_is_taken_to_lose_what_this_replica_has_just_lost,
    ),
    "peers-lose-for-ever": (
        (_MEMORY + "gauge", "self._peers |= self._silent", "pass"),
        engine.test_a_peer_is_taken_to_lose_what_this_replica_has_just_lost,
    ),
    "growth-asks-for-nothing": (
        (_MEMORY + "gauge", "self.ask(self._taken_bytes)", "pass"),
        engine.test_only_much_growth_asks_for_a_measurement,
        *(20 * _MIB, True),
    ),
    "answered-is-measured": (
        (_BATCHING + "in_flight", "self.gauge.take(slice_.growth)", "pass"),
        engine.test_answered_elements_count_until_the_next_measurement,
    ),
    "growth-is-not-told": (
        ("kv.machine", "self._on_growth(self.store.budget.grown)", "pass"),
        engine.test_what_a_peer_has_stored_lowers_the_allowance_until_the_next_measurement,
    ),
    "limits-are-read-once": (
        ("node.health.memory_limit", "if now_s >= self._limits_s:", "if not self._limits_s:"),
        limit_tests.test_a_lowered_limit_of_the_container_is_noticed_far_below_the_old_one,
    ),
    # -- large commands
    "elements-are-free": (
        ("kv.growth", "word_bytes * len(unpack_args(entry.payload) or ())", "0"),
        kv.test_growth_counts_new_elements,
        *(PyKv, "zadd k"),
    ),
    "no-room-for-other-voters": (
        (_MEMORY + "headroom", "room_bytes // self._large_writes", "room_bytes"),
        engine.test_admission_judges_by_the_poorest_voter,
        LAST_VERSION,
    ),
    "one-unseen-write-of-each-voter": (
        (_MEMORY + "headroom", "2 * self.voters - 1", "self.voters"),
        engine.test_admission_leaves_room_for_two_unseen_writes_of_each_other_voter,
        *(4, False, TRIES_SINCE),
    ),
    "version-13-is-unprotected": (
        (_MEMORY + "headroom", "if not self.is_counted and (verdict", "if False and (verdict"),
        engine.test_admission_judges_by_the_poorest_voter,
        TRIES_SINCE,
    ),
    "an-estimate-refuses": (
        (_MEMORY + "headroom", "if not self.is_counted and (verdict", "if (verdict"),
        engine.test_a_wrong_estimate_refuses_nothing,
    ),
    "uncounted-copies-join-their-source": (
        (_MEMORY + "headroom", "self._largest[slice_.connection_id] = each_bytes, slice_", "pass"),
        engine.test_pipelined_copies_of_a_new_key_stay_within_the_room,
        TRIES_SINCE,
        "in two parts",
        "padded",
    ),
    "a-second-half-forgets-the-first": (
        (_MEMORY + "headroom", "0 if self.is_counted else slice_.growth // 2", "0"),
        engine.test_pipelined_copies_of_a_new_key_stay_within_the_room,
        TRIES_SINCE,
        "together",
        "renamed",
    ),
    "copies-of-sent-words-are-free": (
        ("kv.growth", " + _copied_words_bytes(packed)", ""),
        engine.test_pipelined_copies_of_a_new_key_stay_within_the_room,
        TRIES_SINCE,
        "in a transaction",
        "sent",
    ),
    "a-second-try-fails-for-earlier-replies": (
        ("kv.keyspace.budget", "        self.is_postponed |= self._is_crowded\n", ""),
        room.test_a_write_is_postponed_if_the_replies_of_earlier_scripts_have_taken_its_room,
        PyKv,
        "getex k persist",
    ),
    "copies-keep-all": (
        ("kv.keyspace.budget", "self.keep(content_bytes + overhead_bytes)", "pass"),
        engine.test_pipelined_copies_of_a_new_key_stay_within_the_room,
        LAST_VERSION,
    ),
    "plain-batches-have-no-room": (
        (_MEMORY + "headroom", "elif self.share_bytes and context.version >= ROOM_SINCE:", "elif False:"),
        engine.test_a_wrong_estimate_refuses_nothing,
    ),
    "each-unlogged-read-has-the-room": (
        ("engine.runner", "self._admission.headroom.narrow(proposed)", "pass"),
        engine.test_the_unlogged_reads_of_one_turn_share_the_room_after_a_race,
    ),
    "a-first-try-ignores-the-estimate": (
        (_MEMORY + "headroom", " + min(estimated_bytes, self.share_bytes)", ""),
        engine.test_a_first_try_may_keep_its_estimate,
    ),
    "replies-are-free": (
        ("kv.keyspace.budget", "self.take(REPLY_COPIES * size)", "pass"),
        room.test_the_replies_of_a_transaction_share_the_room,
        PyKv,
    ),
    "each-reply-has-the-room": (
        ("kv.keyspace.budget", "self.free_bytes -= REPLY_COPIES * replied_bytes", "pass"),
        room.test_long_replies_share_the_room_of_their_batch_and_short_ones_need_none,
        PyKv,
    ),
    "padding-is-free": (
        ("kv.commands.strings", "call.budget.keep(padding_bytes)", "pass"),
        room.test_new_data_fails_only_with_a_whole_allowance_to_itself,
        *(PyKv, "setrange t# 1048575 x"),
    ),
    "a-script-ignores-earlier-replies": (
        ("kv.scripting.scripts", "journal.held_bytes, free_bytes)", "journal.held_bytes, 1 << 60)"),
        room.test_a_script_and_the_other_commands_of_its_transaction_share_the_room,
        PyKv,
    ),
    "a-long-string-cuts-a-transaction": (
        ("kv.commands.strings", "call.budget.stop(refuse(TOO_LONG))", "refuse(TOO_LONG)"),
        room.test_the_bound_of_a_string_undoes_simple_commands_from_version_14_on,
        *(PyKv, LAST_VERSION),
    ),
    "a-long-string-undoes-an-older-transaction": (
        ("kv.commands.strings", "call.budget.has_room and offset", "offset"),
        room.test_the_bound_of_a_string_undoes_simple_commands_from_version_14_on,
        *(PyKv, TRIES_SINCE),
    ),
    "a-journal-is-free": (
        ("kv.commands.transactions", "run.memory = budget.free_bytes", "pass"),
        transactions.test_the_journal_of_a_flush_counts_against_the_room,
        PyKv,
    ),
    "small-writes-are-free": (
        (_MEMORY + "headroom", " - self._in_flight.small_bytes", ""),
        engine.test_small_writes_in_flight_fit_in_half_a_share,
        4096,
    ),
    "a-barrier-waits-for-small-writes": (
        (_MEMORY + "headroom", " and slice_.connection_id != 0", ""),
        engine.test_small_writes_in_flight_hold_up_no_read_and_no_barrier,
    ),
    "a-read-waits-for-small-writes": (
        (_MEMORY + "headroom", "!= 0 and not keys_read(slice_.packed)", "!= 0"),
        engine.test_small_writes_in_flight_hold_up_no_read_and_no_barrier,
    ),
    "a-read-overtakes-a-small-write": (
        (_BATCHING + "admission", "held.add(slice_.connection_id)", "pass"),
        engine.test_a_read_does_not_overtake_its_connection_s_write_that_waits_for_room,
    ),
    "halves-are-free": (
        (_MEMORY + "headroom", "if self.lacks_room(slice_):", "if False:"),
        engine.test_the_small_parts_of_one_pipeline_fit_in_the_same_room,
    ),
    "queued-writes-pass-the-limit": (
        (_MEMORY + "headroom", "return self._reject(slice_, refusal, mask)", "return None"),
        engine.test_small_writes_that_wait_are_refused_once_a_replica_is_full,
    ),
    "refused-by-an-old-number": (
        (_MEMORY + "headroom", "slice_.order > self._measured_order", "False"),
        engine.test_a_command_is_refused_only_by_a_measurement_that_follows_it,
        TRIES_SINCE,
    ),
    "local-reads-each-fit": (
        (_MEMORY + "headroom", "self.gauge.take(added_bytes)", "pass"),
        engine.test_the_local_reads_of_one_turn_fit_together,
    ),
    # -- scripts
    "no-allowance": (
        (_MEMORY + "headroom", "if self.has_bounded and any(", "if False and any("),
        engine.test_every_batch_carries_the_room_of_the_poorest_voter,
        *(100 * _MIB, 80 * _MIB),
    ),
    "scripts-fill-a-full-memory": (
        (_MEMORY + "headroom", "MEMORY_FULL * (self.refusal is not None)", "0"),
        engine.test_a_full_store_runs_a_script_and_undoes_it_if_it_has_grown,
        *(engine.fill_memory, b"-OOM ", True),
    ),
    "scripts-fill-a-full-disk": (
        (_MEMORY + "headroom", "DISK_FULL * self.is_disk_full()", "0"),
        engine.test_a_full_store_runs_a_script_and_undoes_it_if_it_has_grown,
        *(engine.fill_disk, b"-ERR the disk is full", False),
    ),
    "scripts-fill-a-store-of-version-13": (
        (_MEMORY + "pressure", " and self._headroom.is_counted", ""),
        engine.test_a_full_store_refuses_each_writing_script_at_version_13,
        engine.fill_memory,
    ),
    "scripts-take-the-space-of-deletes": (
        (_MEMORY + "pressure", "Demand.UNDOABLE if", "Demand.DELETE if"),
        engine.test_scripts_leave_the_last_space_of_a_disk_to_deletes,
    ),
    "endless-first-tries": (
        (_MEMORY + "headroom", "sum(self._reserved.values()) >=", "0 >="),
        engine.test_the_allowances_of_all_voters_fit_together,
        81,
    ),
    "scripts-keep-the-room-of-a-running-one": (
        (_MEMORY + "headroom", "room_bytes // (2 * self.voters) + estimated_bytes", "room_bytes"),
        engine.test_the_allowances_of_all_voters_fit_together,
        321,
    ),
    "one-script-takes-all-room": (
        ("command", "self.room_bytes // 2", "self.room_bytes"),
        engine.test_the_allowances_of_all_voters_fit_together,
        321,
    ),
    "no-whole-allowance": (
        (_BATCHING + "queue", "RETRIED * has_any(packed, self.context.ops.bounded)", "0"),
        engine.test_a_voter_has_one_retried_batch_in_flight,
    ),
    "many-retried-batches": (
        (_MEMORY + "second_tries", "any(self._in_flight.open[RETRIED:]) or ", ""),
        engine.test_a_voter_has_one_retried_batch_in_flight,
    ),
    "a-retry-waits-for-no-first-try": (
        (_MEMORY + "second_tries", "if not batches[name].read]", "if False]"),
        engine.test_a_burst_of_endless_scripts_shares_one_retried_batch,
    ),
    "a-retry-waits-for-one-round": (
        (_MEMORY + "second_tries", " and waiting < self._waiting + BURST_COMMANDS", ""),
        engine.test_a_retried_batch_waits_for_a_few_rounds_of_a_burst,
        *(5, 4),
    ),
    "a-retry-waits-for-ever": (
        (_MEMORY + "second_tries", "self._rounds < ROUNDS_MAX and ", ""),
        engine.test_a_retried_batch_waits_for_a_few_rounds_of_a_burst,
        *(5, 4),
    ),
    "a-decided-first-try-is-safe": (
        (_BATCHING + "connection_order", " or proposed.batch.may_postpone or", " or"),
        engine.test_a_write_waits_for_a_decided_batch_that_may_postpone_its_predecessor,
    ),
    "a-read-holds-the-memory-of-a-retry": (
        (_BATCHING + "connection_order", "kind & READS and proposed.batch.may_postpone", "False"),
        engine.test_later_reads_do_not_take_the_memory_for_which_postponed_commands_wait,
    ),
    "a-write-overtakes-a-reading-script": (
        (_MEMORY + "headroom", "also_whole=True", "also_whole=False"),
        engine.test_a_write_does_not_overtake_a_postponed_read_of_the_whole_state,
    ),
    "a-postponed-command-uses-its-number": (
        ("engine.sessions.session_table", "session.executed = NumberSet(below + above)", "pass"),
        engine.test_a_postponed_command_keeps_its_number_in_a_session,
        False,
    ),
    "a-batch-never-ends": (
        ("kv.keyspace.budget", "self.ended.add(_only_reads(command))", "pass"),
        kv.test_a_script_fails_for_memory_only_with_a_whole_allowance_to_itself,
        PyKv,
    ),
    "a-read-ends-writes": (
        ("kv.keyspace.budget", "self.ended.add(_only_reads(command))", "self.ended.add(False)"),
        kv.test_a_postponed_read_ends_its_batch_only_for_reads,
        PyKv,
    ),
    "a-shared-allowance-is-final": (
        ("kv.keyspace.budget", "bool(self._bound and self._shares)", "False"),
        kv.test_a_script_fails_for_memory_only_with_a_whole_allowance_to_itself,
        PyKv,
    ),
    "each-script-keeps-all": (
        ("kv.scripting.scripts", "sums.kept_bytes += budget.grown - grown_bytes", "pass"),
        kv.test_a_script_fails_for_memory_only_with_a_whole_allowance_to_itself,
        PyKv,
    ),
    "copies-after-a-script-are-free": (
        ("kv.keyspace.budget", "self._share_with_scripts(content_bytes + overhead_bytes)", "pass"),
        kv.test_copies_after_a_script_share_its_allowance,
        *(PyKv, TRIES_SINCE),
    ),
    "unbounded-tables": (
        ("kv.lua.run", "self.memory -= ENTRY_BYTES * objects", "pass"),
        kv.test_all_memory_of_a_script_comes_from_one_account,
        "tables",
    ),
    "unbounded-copies-of-strings": (
        ("kv.commands.journal", "run.hold(size_bytes)", "pass"),
        kv.test_script_is_undone_within_its_allowance,
        *(PyKv, "for i = 2, #KEYS do redis.call('APPEND', KEYS[i], 'x') end", TRIES_SINCE),
    ),
    "each-script-has-a-new-journal": (
        ("kv.scripting.scripts", " - run.host.journal.held_bytes", ""),
        kv.test_the_scripts_of_a_transaction_share_the_memory_of_its_journal,
    ),
    "only-contents-are-charged": (
        ("kv.scripting.calls", "budget.grow(added_bytes)", "pass"),
        kv.test_a_script_is_charged_about_what_the_store_keeps,
        "copy small-zset k#",
    ),
    "replaced-values-are-free": (
        ("kv.keyspace.budget", "self.built += len(strings) if is_scripted else 0", "pass"),
        kv.test_a_script_is_charged_for_the_values_that_it_replaces,
    ),
    "waste-adds-up": (
        ("kv.scripting.scripts", "run.steps //= _SHORT_SHARE", "pass"),
        kv.test_scripts_after_endless_ones_get_few_steps_from_version_12_on,
        *(PyKv, TRIES_SINCE, 2),
    ),
    "reads-take-from-writes": (
        ("kv.keyspace.budget", "setdefault(_only_reads(self._command),", "setdefault(False,"),
        kv.test_an_endless_read_takes_no_steps_from_writes,
        PyKv,
    ),
    "a-limit-cuts-a-transaction": (
        ("kv.commands.transactions", "journal.undo()", "pass"),
        transactions.test_a_limit_undoes_the_commands_before_it_and_runs_none_after_it,
        *(PyKv, transactions.OVER_BUDGET, 2),
    ),
    "a-renamed-value-counts-as-copied": (
        ("kv.commands.journal", "self._whole.discard(step.target.key)", "pass"),
        transactions.test_values_that_move_between_keys_are_undone,
        PyKv,
    ),
    "waste-stays-in-the-log": (
        (_MEMORY + "pressure", "needs_us.append(self._first_waste_us)", "pass"),
        engine.test_an_endless_script_asks_for_a_checkpoint_so_that_no_restart_runs_it,
    ),
    # -- snapshots
    "changed-pages-are-lost": (
        ("kv.keyspace.store", "moment.keep(value, offset, end)", "pass"),
        kv.test_a_snapshot_keeps_only_the_changed_pages_of_a_bitmap,
        PyKv,
    ),
    "passed-values-are-copied": (
        ("kv.saved", "value.moment = moment.number", "pass"),
        kv.test_a_value_that_a_snapshot_has_passed_needs_no_copy,
        PyKv,
    ),
    "no-snapshot-gives-way": (
        (_MEMORY + "pressure", "needed_bytes > self._gauge.own_bytes", "False"),
        engine.test_a_snapshot_that_has_given_way_is_awaited_and_taken_again,
    ),
    "copies-each-fit": (
        (_MEMORY + "pressure", "self._gauge.take(size_bytes)", "pass"),
        engine.test_the_copies_of_one_turn_fit_together,
    ),
    "no-second-snapshot": (
        (_MEMORY + "pressure", "needs_us.append(self._gave_way_us)", "pass"),
        engine.test_a_snapshot_that_has_given_way_is_awaited_and_taken_again,
    ),
    "a-pop-ends-each-snapshot": (
        (_MEMORY + "pressure", "32 if are_writes_over else 4", "4"),
        engine.test_a_pop_does_not_end_the_snapshot_that_a_replica_awaits,
    ),
    "writes-end-each-snapshot": (
        ("node.health.memory_limit", "engine is not None and engine.awaits_snapshot", "False"),
        limit_tests.test_a_replica_that_awaits_a_snapshot_counts_as_full,
    ),
    # -- the protocol's keys
    "keys-ask-for-no-checkpoint": (
        (_MEMORY + "pressure", "self._outgrown_us = self._now_us()", "pass"),
        engine.test_names_of_missing_keys_ask_for_a_checkpoint_and_are_forgotten,
    ),
    "a-refusal-waits-for-the-pause": (
        (_MEMORY + "pressure", " or has_too_many_keys > self._has_too_many_keys", ""),
        engine.test_a_refusal_of_names_waits_for_no_earlier_pause,
    ),
    "keys-are-not-swept": (
        (_MEMORY + "pressure", "protocol.forget_keys(SWEPT_KEYS)", "keys"),
        engine.test_names_of_missing_keys_ask_for_a_checkpoint_and_are_forgotten,
    ),
    "reads-add-keys-for-ever": (
        (_MEMORY + "pressure", "return not self._has_too_many_keys\n", "return True\n"),
        engine.test_names_are_refused_while_no_snapshot_frees_them,
    ),
    "deletes-add-keys-for-ever": (
        (_MEMORY + "pressure", "self._keys_bytes <= self._gauge.reported_bytes", "True"),
        engine.test_names_are_refused_while_no_snapshot_frees_them,
    ),
    # -- the pause, and the marks of the disk
    "the-pause-never-grows": (
        ("engine.snapshot.schedule", "lasted_us + PAUSE_US_MIN", "PAUSE_US_MIN"),
        engine.test_the_pause_between_checkpoints_doubles_while_one_shortage_lasts,
    ),
    "an-old-pause-counts": (
        ("engine.snapshot.schedule", "lasted_us >= 0 and ", ""),
        engine.test_the_pause_between_checkpoints_doubles_while_one_shortage_lasts,
    ),
    "a-skipped-snapshot-waits-for-ever": (
        ("engine.snapshot.schedule", "awaited = self._short_of_copies()", "awaited = 0"),
        engine.test_a_full_replica_gets_a_majority_for_a_snapshot_that_its_peers_have_skipped,
        *("raft", 1),
    ),
    "a-dead-holder-counts": (
        ("engine.snapshot.confirmation", "min(self.held, self.holders.common())", "self.held"),
        engine.test_a_full_replica_gets_a_new_majority_if_the_other_holder_is_down,
    ),
    "an-awaited-snapshot-is-replaced": (
        ("engine.snapshot.checkpoints", " and not self._awaits_peers", ""),
        engine.test_a_full_replica_keeps_the_snapshot_that_slower_peers_still_write,
        *(2, 40),
    ),
    "an-awaited-snapshot-blocks-a-backup": (
        ("engine.snapshot.requests", "self._checkpoints.schedule.stop_awaiting()", "pass"),
        engine.test_an_awaited_snapshot_gives_way_if_somebody_needs_a_newer_one,
        True,
    ),
    "an-awaited-snapshot-blocks-a-repair": (
        ("engine.snapshot.schedule", "self.stop_awaiting()", "pass"),
        engine.test_an_awaited_snapshot_gives_way_if_somebody_needs_a_newer_one,
        False,
    ),
    "a-shrunken-state-waits": (
        ("engine.space", " or 2 * keys < self._keys", ""),
        disk.test_a_state_that_has_shrunk_waits_for_no_long_pause,
    ),
    "scripts-pass-for-a-flush": (
        (_MEMORY + "pressure", " and ops[0] in self._harmless", ""),
        engine.test_only_a_bare_flush_passes_the_mark_of_deletes,
    ),
    "one-mark-for-all": (
        ("engine.space", "_EIGHTHS[demand]", "min(_EIGHTHS[demand], 4)"),
        engine.test_a_full_disk_refuses_each_logged_command_at_its_mark,
        *(4, ["get a", "flushall", "del a", "scan 0"]),
    ),
    "a-snapshot-takes-the-room-of-deletes": (
        ("engine.space", " + self.unfinished_bytes", ""),
        disk.test_an_unfinished_snapshot_takes_no_room_from_deletes,
    ),
    "no-snapshot-below-the-last-mark": (
        ("engine.space", "self.measured.set_aside_bytes) // 2", "self.measured.set_aside_bytes) * 0"),
        engine.test_a_disk_that_its_peers_have_filled_takes_the_snapshot_of_an_emptied_state,
    ),
}

MEMORY: Final = tuple(
    (Mutant(name=name, story=name.replace("-", " "), edits=((f"epaxos.{module}", old, new),)), test, arguments)
    for name, ((module, old, new), test, *arguments) in _ROWS.items()
)
"""(mutant, test, the arguments of the test besides `monkeypatch`)."""
