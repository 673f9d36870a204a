"""Gaps and buckets, from answers made by hand."""

from random import Random
from statistics import median_low
from types import SimpleNamespace

import pytest

from epaxos.bench.experiments.failover import FailoverOptions, FailoverResult, who_dies
from epaxos.bench.harness.timeline import (
    BACK,
    DEAD,
    OTHER,
    SHARED,
    Answer,
    Bucket,
    Outage,
    buckets,
    gaps,
    longest_gap_us,
    survivors_rtt_us,
)
from epaxos.runtime.terminal.columns import sparks
from epaxos.topology import load

MATRIX = load("gryff5")


@pytest.mark.parametrize(
    ("at_us", "longest_us"),
    [
        ([], 100),
        ([50], 50),
        ([10, 90], 80),
        ([5], 95),
        ([-30, 20], 80),
        ([-30], 130),
        ([95, 120], 95),
        ([20, 40, 60, 80, 130], 20),
    ],
)
def test_a_gap_begins_with_the_last_answer_before_and_is_over_when_the_time_is(
    at_us: list[int], longest_us: int
) -> None:
    assert longest_gap_us(at_us, 0, 100) == longest_us


def test_the_nearest_majority_is_of_those_alive() -> None:
    assert survivors_rtt_us(MATRIX, "CA", "IR") == 72_000
    assert survivors_rtt_us(MATRIX, "CA", "OR") == 113_000
    assert survivors_rtt_us(MATRIX, "JP", "CA") == 162_000


def test_what_each_surviving_site_noticed() -> None:
    outage = Outage(site="OR", killed_us=1_000, restarted_us=2_000, serving_us=2_500, until_us=3_000)
    answers = {("CA", OTHER): [Answer(at, 50) for at in range(0, 3_000, 100)], ("CA", SHARED): [Answer(900, 500)]}
    due = {("CA", OTHER): [*range(0, 3_000, 100), 1_001], ("CA", SHARED): [900]}
    found = {(gap.site, gap.kind): gap for gap in gaps(MATRIX, outage, answers, due, quiet_us=1_000)}
    assert {site for site, _ in found} == {"CA", "VA", "IR", "JP"}
    other, shared = found["CA", OTHER], found["CA", SHARED]
    assert (other.before_us, other.down_us, other.back_us, other.wait_us, other.unanswered) == (100, 100, 100, 50, 1)
    assert other.is_within_rtt(DEAD) and other.spacing_us == 100
    assert (shared.down_us, shared.back_us, shared.wait_before_us, shared.wait_us) == (600, 1_600, None, 500)
    assert other.wait_before_us == 50 and not shared.unanswered
    assert found["JP", OTHER].down_us == 1_000 and found["JP", OTHER].wait_us is None


@pytest.mark.parametrize(
    ("silent_us", "verdicts", "catch_up_us"),
    [
        (range(1_500_000, 1_600_000), (True, True), 10_000),
        (range(500_000, 700_000), (True, True), 10_000),
        (range(1_500_000, 1_620_000), (False, True), 10_000),
        (range(2_100_000, 2_220_000), (True, False), 10_000),
        (range(2_500_000, 2_620_000), (True, False), 130_000),
    ],
    ids=["short", "before the kill", "while dead", "while it starts", "while it catches up"],
)
def test_gaps_are_judged_apart_while_a_site_is_dead_and_after_its_restart(
    silent_us: range, verdicts: tuple[bool, bool], catch_up_us: int
) -> None:
    times_us = {"killed_us": 1_000_000, "restarted_us": 2_000_000, "linked_us": 2_400_000, "serving_us": 2_500_000}
    outage, every_us = Outage(site="OR", until_us=3_000_000, **times_us), range(0, 3_000_000, 10_000)
    answers = {("CA", OTHER): [Answer(at, 0) for at in every_us if at not in silent_us]}
    gap = gaps(MATRIX, outage, answers, {("CA", OTHER): every_us}, quiet_us=1_000_000)[0]
    assert ((gap.is_within_rtt(DEAD), gap.is_within_rtt(BACK)), gap.catch_up_us) == (verdicts, catch_up_us)


@pytest.mark.parametrize(
    ("every_us", "silent_us", "answer"),
    [(25_000, 0, True), (25_000, 200_000, False), (200_000, 0, None), (200_000, 400_000, False)],
)
def test_a_pause_of_the_load_is_not_a_verdict(every_us: int, silent_us: int, answer: bool | None) -> None:
    outage = Outage(site="OR", killed_us=1_000_000, restarted_us=2_000_000, serving_us=2_500_000, until_us=3_000_000)
    due = dict.fromkeys(((site, OTHER) for site in MATRIX.sites), range(0, 3_000_000, every_us))
    answers = {key: [Answer(at, silent_us * (at > 1_000_000)) for at in times] for key, times in due.items()}
    found = gaps(MATRIX, outage, answers, due, quiet_us=1_000_000)
    run = SimpleNamespace(protocol="epaxos", seed=1, outages=[outage], gaps=[found])
    result = FailoverResult(matrix="m", backend="virtual", load={}, sites=MATRIX.sites, bucket_us=1, timelines=[run])
    assert result.kept_answering(DEAD) is answer


@pytest.mark.parametrize(("serving_us", "answer"), [(2_900_000, False), (3_500_000, None)])
def test_failover_does_not_judge_a_death_that_was_due_while_the_first_victim_was_down(
    serving_us: int, answer: bool | None
) -> None:
    outages = [
        Outage(site="OR", killed_us=1_000_000, restarted_us=2_000_000, serving_us=serving_us, until_us=3_000_000),
        Outage(site="CA", killed_us=3_000_000, restarted_us=4_000_000, serving_us=4_100_000, until_us=5_000_000),
    ]
    due = dict.fromkeys(((site, OTHER) for site in MATRIX.sites), range(0, 5_000_000, 25_000))
    answers = {key: [Answer(at, 0) for at in times] for key, times in due.items()}
    answers["OR", OTHER] = [each for each in answers["OR", OTHER] if not 1_000_000 < each.due_us < serving_us + 400_000]
    found = [gaps(MATRIX, each, answers, due, quiet_us=1_000_000) for each in outages]
    run = SimpleNamespace(protocol="epaxos", seed=1, outages=outages, gaps=found)
    result = FailoverResult(matrix="m", backend="virtual", load={}, sites=MATRIX.sites, bucket_us=1, timelines=[run])
    assert result.kept_answering(DEAD) is answer


def test_failover_gives_no_verdict_on_a_silent_phase_that_is_shorter_than_a_round_trip() -> None:
    outage = Outage(site="OR", killed_us=50_000, restarted_us=100_000, serving_us=100_000, until_us=150_000)
    found = gaps(MATRIX, outage, {}, {}, quiet_us=50_000)
    run = SimpleNamespace(protocol="epaxos", seed=1, outages=[outage], gaps=[found])
    result = FailoverResult(matrix="m", backend="virtual", load={}, sites=MATRIX.sites, bucket_us=1, timelines=[run])
    assert result.kept_answering(DEAD) is result.kept_answering(BACK) is None


def test_buckets_count_replies_when_they_come_and_waits_when_they_are_due() -> None:
    answers = [Answer(10 * at, 100) for at in range(-10, 40)]
    first, second, third = buckets(answers, bucket_us=200, until_us=600)
    assert first == Bucket(20, 100, 100) and second == Bucket(20, 100, 100)
    assert third == Bucket(10, None, None)
    assert next(buckets(answers[10:], bucket_us=190, until_us=190)).p50_us is None, "a median needs ten beyond it"
    (one,) = buckets(answers, bucket_us=300, until_us=300)
    assert one == Bucket(30, 100, 100)


@pytest.mark.parametrize("seed", range(5))
def test_each_bucket_has_the_figures_of_a_count_by_hand(seed: int) -> None:
    """An even load looks the same when it is shifted, so these latencies differ, and many cross a bucket's end."""
    rng = Random(seed)
    sent = [(rng.randrange(-100, 600), rng.choice((0, 1, rng.randrange(300)))) for _ in range(800)]
    expected = []
    for interval in (range(start, min(start + 100, 550)) for start in range(0, 550, 100)):
        took = [took for due, took in sent if due in interval]
        expected.append((sum(due + took in interval for due, took in sent), median_low(took), max(took)))
    assert list(buckets([Answer(*each) for each in sent], bucket_us=100, until_us=550)) == expected


def test_who_dies_first_is_the_leaders_nearest() -> None:
    assert who_dies(FailoverOptions(), MATRIX) == ("CA", "OR")
    assert who_dies(FailoverOptions(leader="IR"), MATRIX) == ("IR", "VA")
    assert sparks([0, 1, 4, 8]) == " ▂▅█"
