"""A replica comes back after it has missed hundreds of instances, in virtual time: the bench's promise, in small."""

import json
from functools import partial

import pytest
from click.testing import CliRunner

from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.cli.status import table
from epaxos.command import Batch
from epaxos.engine.submission import Limits
from epaxos.topology import Matrix, load
from tests.benchmarks.__main__ import bench
from tests.benchmarks.catchup import CatchupOptions, CatchupResult, as_table, run_catchup

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def result() -> CatchupResult:
    return run_catchup(CatchupOptions(away=1_000))


def test_a_returning_replica_catches_up_at_a_bounded_rate_without_slowing_the_others(result: CatchupResult) -> None:
    assert result.missed >= 1_000 and result.took_us is not None
    assert result.wrong == [], as_table(result)
    assert max(each["missing"] for each in result.shown) > 200, "its status says how far it is"


def test_a_link_flap_during_catch_up_costs_clients_only_a_few_round_trips() -> None:
    """Everybody writes one key, so whoever returns answers for it only when nothing is missing. What was on its way on
    the link that broke must not be waited for as long as anything comes, which under load is for ever."""
    matrix = load("gryff5")
    lab = VirtualBench(matrix)
    back, other = lab.nodes[matrix.index("OR")], lab.nodes[matrix.index("VA")]
    killed_us = LINKS_UP_US + 2 * SECOND_US  # after the choice of a core, which would otherwise wait for its return
    up_us, until_us = killed_us + 3 * SECOND_US, killed_us + 6 * SECOND_US
    for node in lab.nodes:
        key = partial(own_or_shared, node.me)
        lab.open_loop(node.me, rate_per_s=50, from_us=LINKS_UP_US, until_us=until_us, key=key)
    lab.at(killed_us, lab.cut_power, back.me)
    lab.at(up_us, lab.restart, back)
    lab.at(up_us + 200_000, lab.flap, back, other, 100_000)
    lab.run_until(until_us + SECOND_US)
    took_us = [each.took_us for each in lab.asked if each.site == back.me and each.asked_us > up_us]
    assert max(us or SECOND_US for us in took_us) < SECOND_US


@pytest.mark.parametrize("seed", [2, 5])
def test_the_first_commands_at_a_restarted_replica_wait_for_its_links_but_for_no_timeout(seed: int) -> None:
    """Its own links are there before those to it, so what it sends over them is answered in vain. A link is up after
    three round trips at the latest; half a round trip later it is known to be, and then it takes one more."""
    matrix = load("gryff5")
    lab = VirtualBench(matrix, seed=seed)
    back = lab.nodes[matrix.index("CA")]
    lab.at(LINKS_UP_US, lab.cut_power, back.me)
    up_us = LINKS_UP_US + SECOND_US
    lab.at(up_us, lab.restart, back)
    for number in range(10):
        lab.at(up_us + 1 + number * 50_000, lab.ask, back.me, b"%d" % number, b"v")
    lab.run_until(up_us + 5 * SECOND_US)
    _, second_us = sorted(2 * matrix.one_way_us("CA", site) for site in matrix.sites if site != "CA")[:2]
    took_us = [each.took_us for each in lab.asked]
    assert len(took_us) == 10 and max(us or SECOND_US for us in took_us) < second_us * 9 // 2 + 10_000


def most_bytes_waiting(ahead_bytes: int) -> int:
    """Let IR miss 30 MB of CA's writes to one key, between many small ones of VA. Return the most that it holds."""
    limits = Limits(batch_commands=1, window=512, entangled_window=512, checkpoint_bytes=1 << 40)
    limits = limits._replace(internal=limits.internal._replace(ahead_bytes=ahead_bytes, catch_up_ids=8))
    near_us = ((0, 4_000, 4_000), (4_000, 0, 4_000), (4_000, 4_000, 0))
    lab = VirtualBench(Matrix(name="near", sites=("CA", "VA", "IR"), rtt_us=near_us), limits=limits)
    lab.at(LINKS_UP_US, lab.cut_power, 2)
    for number in range(1_000):
        at_us = LINKS_UP_US + SECOND_US + number * 10_000
        lab.at(at_us, lab.ask, int(number % 10 != 0), b"k", bytes(1 if number % 10 else 300_000))
    lab.run_until(at_us + SECOND_US)
    lab.restart(back := lab.nodes[2])
    most_bytes = 0
    while back.engine.applier.commands < lab.nodes[0].engine.applier.commands:
        lab.run_until(lab.now_us + 5_000)
        assert lab.now_us < at_us + 10 * SECOND_US
        payloads = back.engine.applier.payloads.values()
        most_bytes = max(most_bytes, sum(len(each.data) for each in payloads if isinstance(each, Batch)))
    return most_bytes


def test_catch_up_bounds_the_buffered_large_writes_that_wait_for_a_lane_of_small_writes() -> None:
    assert most_bytes_waiting(1 << 20) < 4 << 20 < 16 << 20 < most_bytes_waiting(1 << 40)


def own_or_shared(site: int, number: int) -> bytes:
    """The key of a command: every tenth of a site's writes the one that all write."""
    return b"%d" % site if number % 10 else b"shared"


def test_bench_catchup_reports_the_result_as_json() -> None:
    ran = CliRunner().invoke(bench, ["catchup", "--away", "300", "--json"])
    assert ran.exit_code == 0, ran.output
    said = json.loads(ran.stdout)
    assert said["missed"] >= 300 and said["took_us"] is not None and said["wrong"] == []


def test_status_shows_the_remaining_instances_and_the_rate_of_catch_up() -> None:
    status = {
        "name": "JP",
        "protocol": "epaxos",
        "up_s": 3.0,
        "cluster_version": 12,
        "newest_version": 12,
        "peers": {"CA": {"up": True}},
        "executed": 7,
        "behind": 2,
        "in_flight": 0,
        "checkpoints": {"kept": 0, "kept_everywhere": 0},
        "commands": {"fast": 0, "slow": 0},
        "commit_us": {"count": 0},
        "execute_us": {"count": 0},
        "disk": {"syncs": 1, "sync_us_max": 900, "used_bytes": 12_340_000},
    }
    away = table([status | {"detail": {"catching_up": {"missing": 19_204, "per_s": 3_100}}}], ["JP"])
    assert "19204 (3100/s)" in away
    assert "12.3" in away
    assert "19204" in table([status | {"detail": {"catching_up": {"missing": 19_204, "per_s": 0}}}], ["JP"])
    assert "learn" in table([status | {"detail": {}}], ["JP"])
