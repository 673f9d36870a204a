"""A mutant for each reason to wait in admission, with the run of `tests/unit/engine/test_admission.py` that kills it.

Those that break the order of a key, or of leased writes, also die in whole clusters: see `table.py` and `leases.py`.
"""

from __future__ import annotations

from typing import Final

from epaxos.testing.mutants import Mutant

_ROWS: Final = (
    ("lingers", "contended_commands_wait_a_moment_and_then_go_apart", "self._lingers(pass_, slice_, kind)"),
    (
        "lacks-memory",
        "large_commands_wait_while_those_in_flight_may_need_the_spare_memory",
        "self._lacks_memory(pass_)",
    ),
    ("early", "the_gap_grows_with_late_timers_and_ends_with_the_load", "paced_us <= now_us < self.paced_until_us"),
    ("lacks-batch", "one_credit_makes_one_batch", "self._lacks_batch(pass_, kind)"),
    ("needs-time", "a_command_that_needs_the_time_waits_for_it", "self._needs_time(slice_)"),
)
_ORDER_ROWS: Final = (
    ("waiting-key", "a_stream_keeps_its_order_across_a_command_that_stays", "_passes_waiting_key(slice_, kind, ahead)"),
    (
        "proposed-key",
        "a_conflicting_command_of_the_stream_waits_until_its_predecessor_is_decided",
        "_passes_proposed_key(slice_, kind, earlier)",
    ),
    (
        "leased-write",
        "no_command_passes_a_parked_leased_write_after_a_cancel",
        "_passes_leased_write(slice_, kind, leased, earlier)",
    ),
    (
        "message",
        "a_message_waits_for_an_earlier_command_that_goes_apart_or_stays",
        "_message_passes(kind, ahead, earlier)",
    ),
)

_GAP_ROWS: Final = (
    ("gap-by-load", "the_gap_grows_with_the_undecided_batches", "AGES * excess"),
    ("gap-by-lag", "the_gap_grows_with_late_timers_and_ends_with_the_load", "LAGS * self._lag_us"),
    ("gap-by-commands", "many_undecided_commands_count_as_load", "commands // limits.internal.gap_commands"),
    ("without-a-gap", "the_gap_grows_with_late_timers_and_ends_with_the_load", "excess < 0"),
)

ADMISSION: Final = tuple(
    (
        f"test_{test}",
        Mutant(
            name=f"never-{name}", story=f"{call} is false", edits=((f"epaxos.engine.batching.{module}", call, "False"),)
        ),
    )
    for module, rows in (("admission", _ROWS), ("connection_order", _ORDER_ROWS), ("gap", _GAP_ROWS))
    for name, test, call in rows
)
