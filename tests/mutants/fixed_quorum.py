"""A mutant for each rule of the choice of the fixed quorum, with the run of `test_epaxos_choice.py` that kills it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_ROWS: Final = (
    ("no-rise", "a_rise_of_contention_brings_its_quorum_at_once", "fixed_quorum", "share > self._peak + RISE", "False"),
    (
        "no-calm",
        "a_slower_quorum_comes_only_after_a_long_calm",
        "fixed_quorum",
        "distances.cost_us(best, 1) > distances.cost_us(present, 1)",
        "False",
    ),
    ("rise-without-a-voter", "a_rise_does_not_count_while_a_voter_is_away", "fixed_quorum", " and is_complete", ""),
    (
        "forgotten-share",
        "a_restarted_chooser_does_not_take_old_contention_for_a_rise",
        "fixed_quorum",
        "share_of(config.options)",
        "0",
    ),
    (
        "inherited-wait",
        "a_brief_absence_of_a_member_during_a_calm_ends_no_epoch",
        "fixed_quorum",
        " or self._asked[1] != wait_us",
        "",
    ),
    (
        "busy-sites-lose",
        "no_change_slows_the_sites_that_have_clients",
        "distances",
        " and self.cost_us(other, share, busy) <= self.cost_us(present, share, busy)",
        "",
    ),
    (
        "no-central-site",
        "only_the_central_sites_of_seven_schedule_uncontended_batches",
        "contention",
        "(stalls or self._is_central())",
        "stalls",
    ),
    (
        "central-is-contended",
        "only_the_central_sites_of_seven_schedule_uncontended_batches",
        "contention",
        "if self._has_hot_key(message):",
        "if True:",
    ),
)

FIXED_QUORUM: Final = tuple(
    (
        f"test_{test}",
        Mutant(
            name=name,
            story=f"{old.strip()} is left out",
            edits=((f"epaxos.protocols.epaxos.hot_keys.{module}", old, new),),
        ),
    )
    for name, test, module, old, new in _ROWS
)
