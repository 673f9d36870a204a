"""From what the replicas and the clients say to the table of the sites and its verdict."""

from array import array

import pytest

from epaxos import cli
from epaxos.bench.harness import sites
from epaxos.bench.harness.sites import Measured, Whole, judge, links_off
from epaxos.bench.load.tally import Tally
from epaxos.cli import demo
from epaxos.topology import Matrix, bounds, load

GRYFF5 = load("gryff5")


def tally(p50_us: int, *, cold: int = 1176, hot: int = 24, **counts) -> Tally:
    return Tally(
        cold_us=array("q", [p50_us] * cold),
        hot_us=array("q", [2 * p50_us] * hot),
        lag_us=array("q", [100] * (cold + hot)),
        **counts,
    )


def status(p50_us: int, *, count: int = 1200, fast: int = 1170, slow: int = 30, hot_fast: int = 4) -> dict:
    return {
        "commit_us": {"count": count, "p50": p50_us, "p99": 2 * p50_us},
        "commands": {"fast": fast, "slow": slow},
        "watched": {"hot": {"fast": hot_fast, "slow": 24 - hot_fast}},
    }


WHOLE = Whole(95_000, 246_000, 107_900.0)


def links(matrix: Matrix, site: str, add_us: int = 400) -> dict[str, int]:
    return {peer: rtt_us + add_us for rtt_us, peer in matrix.nearest(site)}


def judged(matrix: Matrix, protocol: str = "epaxos", *, over_us: int = 1_000, **said) -> list[sites.SiteResult]:
    results = []
    for site in matrix.sites:
        bound_us = bounds.protocol_us(protocol, matrix, site)
        measured = Measured(links(matrix, site), tally(bound_us + 2_000), status(bound_us + over_us, **said))
        results.append(judge(matrix, protocol, site, measured, hot_key="hot"))
    return results


def test_the_table_of_a_good_run() -> None:
    assert (
        sites.render(judged(GRYFF5), WHOLE, "epaxos", "CA")
        == """\
      waits     RTT       RTT   optimum  commit  commit  execution  execution  ex. p50 /    cold on  Raft from CA
site  for    matrix  measured  computed     p50     p99        p50        p99    optimum  fast path      computed
----  -----  ------  --------  --------  ------  ------  ---------  ---------  ---------  ---------  ------------
CA    VA       72.0      72.4      72.0    73.0   146.0       74.0      148.0       1.03     99.1 %          72.0
VA    IR       88.0      88.4      88.0    89.0   178.0       90.0      180.0       1.02     99.1 %         144.0
IR    OR      145.0     145.4     145.0   146.0   292.0      147.0      294.0       1.01     99.1 %         223.0
OR    VA       93.0      93.4      93.0    94.0   188.0       95.0      190.0       1.02     99.1 %         131.0
JP    OR      121.0     121.4     121.0   122.0   244.0      123.0      246.0       1.02     99.1 %         185.0
----  -----  ------  --------  --------  ------  ------  ---------  ---------  ---------  ---------  ------------
all                                                           95.0      246.0

The mean execution takes 107.9 ms. The computed means are 103.8 for the optimum, and 151.0 for Raft from CA.
6000 commands answered, 120 of them on the one hot key (2.0 %); none failed.
Hot commands on the fast path: 16.7 % (mean over the sites).
Times in ms. Execution: from the intended send time to the reply; of it, the load generator's own \
delay: p99 0.1.

Commit p50 within 5 % + 3 ms of the optimum at every site: yes"""
    )


def test_the_row_of_all_sites_has_the_percentiles_of_their_commands() -> None:
    near, far = tally(60_000, cold=900, hot=0), tally(200_000, cold=280, hot=20)
    assert Whole.of([near, far]) == (60_000, 400_000, (900 * 60_000 + 280 * 200_000 + 20 * 400_000) / 1_200)


def test_cold_commands_are_all_commands_without_the_watched() -> None:
    result = judged(GRYFF5)[0]
    assert result.cold_fast_share == (1170 - 4) / (1200 - 24)
    assert result.hot_fast_share == 4 / 24


def test_a_figure_without_enough_samples_is_not_claimed() -> None:
    few = Measured(links(GRYFF5, "CA"), tally(72_000, cold=100, hot=2), status(73_000, count=102))
    result = judge(GRYFF5, "epaxos", "CA", few, hot_key="hot")
    assert (result.commit_p50_us, result.execute_p50_us) == (73_000, 72_000)
    assert (result.commit_p99_us, result.execute_p99_us, result.lag_p99_us) == (None, None, None)
    text = sites.render([result], WHOLE, "epaxos", "CA")
    assert "–: too few samples." in text
    assert text.splitlines()[3].split()[6:10] == ["–", "72.0", "–", "1.00"]
    none = Measured(links(GRYFF5, "CA"), Tally(), status(0, count=0, fast=0, slow=24))
    silent = judge(GRYFF5, "epaxos", "CA", none, hot_key="hot")
    assert (silent.ratio, silent.cold_fast_share, silent.near_bound) == (None, None, False)
    assert sites.render([silent], WHOLE, "epaxos", "CA").endswith("at every site: unknown (too few samples at CA)")


@pytest.mark.parametrize(("over_us", "near"), [(0, True), (6_600, True), (6_601, False)])
def test_near_the_bound_is_five_percent_and_three_milliseconds(over_us: int, near: bool) -> None:
    result = judged(GRYFF5, over_us=over_us)[0]
    assert result.bound_us == 72_000
    assert result.near_bound is near
    assert result.to_json()["near_bound"] is near


def test_the_verdict_names_the_sites_that_missed() -> None:
    lines = sites.render(judged(GRYFF5, over_us=7_000), WHOLE, "epaxos", "CA").splitlines()
    assert lines[-1] == ("Commit p50 within 5 % + 3 ms of the optimum at every site: NO (CA 79.0 against 78.6 allowed)")


def test_the_protocol_has_a_column_of_its_own_where_its_bound_is_not_the_optimum() -> None:
    text = sites.render(judged(load("gcp13")), WHOLE, "epaxos", "IA")
    assert " ".join(text.splitlines()[0].split()) == (
        "waits RTT RTT optimum epaxos commit commit execution execution ex. p50 / cold on Raft from IA"
    )
    assert text.endswith("of the epaxos bound at every site: yes")
    raft = judged(GRYFF5, "raft")
    assert [(each.edge, each.bound_us) for each in raft][:2] == [("CA", 72_000), ("CA", 144_000)]


def test_a_protocol_with_a_leader_is_judged_under_the_one_it_had() -> None:
    measured = Measured(links(GRYFF5, "OR"), tally(181_000), status(181_000))
    result = judge(GRYFF5, "raft", "OR", measured, hot_key="hot", leader="VA")
    assert (result.edge, result.edge_rtt_us, result.edge_measured_us) == ("VA", 93_000, 93_400)
    assert result.bound_us == 93_000 + 88_000
    assert result.raft_us == 59_000 + 72_000, "the comparison stays with the best-placed leader"


def test_who_leads_is_what_every_replica_says() -> None:
    assert sites.leader_of(GRYFF5, [{"detail": {"leader": 1}}] * 5) == "VA"
    assert sites.leader_of(GRYFF5, [{"detail": {}}] * 5) is None
    for said in ([1, 2], [1, None], [None, None]):
        with pytest.raises(ValueError, match="the replicas do not agree on a leader"):
            sites.leader_of(GRYFF5, [{"detail": {"leader": each}} for each in said])


def test_failures_are_counted_and_their_words_shown_by_site() -> None:
    failed = tally(72_000, rejected=2, unknown=1, unsent=3)
    failed.because("BUSY try again: not applied")
    failed.because("BUSY try again: not applied")
    failed.because("no reply in time")
    result = judge(GRYFF5, "epaxos", "CA", Measured(links(GRYFF5, "CA"), failed, status(72_000)), hot_key="hot")
    lines = sites.render([result], WHOLE, "epaxos", "CA").splitlines()
    assert "1200 commands answered, 24 of them on the one hot key (2.0 %); 2 rejected, 1 unknown, 3 unsent." in lines
    assert "  CA: 2 × BUSY try again: not applied" in lines
    assert "  CA: 1 × no reply in time" in lines


def test_links_are_the_matrix_within_five_percent_and_two_milliseconds() -> None:
    good = {site: links(GRYFF5, site) for site in GRYFF5.sites}
    assert links_off(GRYFF5, good) == []
    edge = good | {"CA": good["CA"] | {"VA": 72_000 + 3_600 + 2_000}}
    assert links_off(GRYFF5, edge) == []
    far = good | {"CA": good["CA"] | {"VA": 77_601, "JP": 100_000}}
    assert links_off(GRYFF5, far) == ["CA to VA 77.6 ms instead of 72.0 ms", "CA to JP 100.0 ms instead of 113.0 ms"]
    missing = good | {"VA": {peer: us for peer, us in good["VA"].items() if peer != "CA"}}
    assert links_off(GRYFF5, missing) == ["VA to CA – ms instead of 72.0 ms"]


LATE = {"over_us": 20_000}


@pytest.mark.parametrize(
    ("protocol", "said", "busy_share", "is_blamed", "code"),
    [
        pytest.param("epaxos", LATE, 0.99, True, 1, id="busy"),
        pytest.param("raft", LATE | {"fast": 4, "slow": 20}, 0.99, True, 1, id="busy, under a leader"),
        pytest.param("epaxos", LATE, 0.5, False, 1, id="CPU time to spare"),
        pytest.param("epaxos", LATE, None, False, 1, id="the kernel does not tell"),
        pytest.param("epaxos", LATE | {"fast": 400, "slow": 800}, 0.99, False, 1, id="the slow path explains it"),
        pytest.param("epaxos", LATE | {"count": 1}, 0.99, False, 1, id="too few samples"),
        pytest.param("epaxos", {}, 0.99, False, 0, id="no miss"),
    ],
)
def test_the_demo_blames_a_busy_machine_only_with_evidence(
    protocol: str,
    said: dict[str, int],
    busy_share: float | None,
    is_blamed: bool,
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    result = demo.DemoResult(
        options=demo.DemoOptions(protocol=protocol),
        sites=tuple(judged(GRYFF5, protocol, **said)),
        whole=WHOLE,
        leader="CA" if protocol == "raft" else None,
        raft_leader="CA",
        machine="a machine",
        busy_share=busy_share,
    )

    async def run_demo(*_: object) -> demo.DemoResult:
        return result

    monkeypatch.setattr(demo, "run_demo", run_demo)
    assert cli.run(["demo", "--check"]) == code
    assert ("The machine was busy: 99.0 %" in capsys.readouterr().out) is is_blamed
    assert result.to_json()["busy_machine"] is is_blamed
