"""The fixed quorum follows the load: whole engines at sites of `gcp13`."""

from itertools import combinations
from random import Random
from unittest.mock import patch

import pytest

from epaxos.protocols.epaxos.hot_keys import fixed_quorum
from epaxos.protocols.epaxos.hot_keys.distances import Distances, predict
from epaxos.protocols.epaxos.kinds import bitmap
from epaxos.protocols.interface import PeerDown, PeerUp
from epaxos.quorums import quorums
from epaxos.testing.byhand import ByHand, append
from epaxos.topology import bounds, load
from tests.mutants.fixed_quorum import FIXED_QUORUM
from tests.mutants.leases import mutate

SECOND_US = 1_000_000
EARTH = load("gcp13")
FIVE = "SG,NL,BR,UK,IN"
HOT = ["NL", "BR", "UK"]


class Cluster(ByHand):
    """A cluster that has made its first choice while it was idle."""

    def __init__(self, sites):
        self.names = sites.split(",")
        super().__init__(len(self.names), batch_age_us=0)
        self.place(sites)
        self.heal(10 * SECOND_US)
        assert self.quorum() == self.predicted(0) != []

    def place(self, sites):
        self.rtt_us = EARTH.only(sites.split(",")).rtt_us
        for site, row in enumerate(self.rtt_us):
            self.turn(site, *(PeerUp(peer=peer) for peer in range(self.n) if peer != site))
            for _ in range(8):  # a round trip is the least of eight measurements
                self.measure(site, *row)

    def predicted(self, share):
        return [self.names[lane] for lane in predict(self.rtt_us, share).fixed_quorum]

    def quorum(self):
        (lanes,) = {tuple(site.protocol.status()["core"]) for site in self.sites if site.up}
        return [self.names[lane] for lane in lanes]

    def contend(self, seconds, sites=None):
        for _ in range(5 * seconds):
            for site in map(self.names.index, sites or self.names):
                if self.sites[site].up:
                    self.submit(site, append("hot", "x"))
            self.heal(SECOND_US // 5)

    def stop(self, name):
        self.crash(gone := self.names.index(name))
        for site in range(self.n):
            if site != gone:
                self.turn(site, PeerDown(peer=gone))

    def start(self, name, sites):
        self.restart(self.names.index(name))
        self.place(sites)


def hot_cluster():
    cluster = Cluster(FIVE)
    cluster.contend(5)
    return cluster


def test_a_rise_of_contention_brings_its_quorum_at_once():
    cluster = hot_cluster()
    assert cluster.quorum() == cluster.predicted(1) == HOT != cluster.predicted(0)


def test_a_slower_quorum_comes_only_after_a_long_calm():
    with patch.object(fixed_quorum, "STEADY_US", 100 * SECOND_US):
        cluster = hot_cluster()
        cluster.heal(70 * SECOND_US)
        assert cluster.quorum() == cluster.predicted(1)
        cluster.contend(3)
        cluster.heal(90 * SECOND_US)
        assert cluster.quorum() == cluster.predicted(1)
        cluster.heal(50 * SECOND_US)
        assert cluster.quorum() == cluster.predicted(0)
        cluster.contend(5)
        assert cluster.quorum() == cluster.predicted(1)


def test_a_rise_does_not_count_while_a_voter_is_away():
    cluster = Cluster(FIVE)
    cluster.stop("IN")
    cluster.contend(5)
    assert cluster.quorum() == cluster.predicted(0) == ["SG", "NL", "UK"]


def test_a_restarted_chooser_does_not_take_old_contention_for_a_rise():
    cluster = Cluster(FIVE)
    with patch.object(fixed_quorum.Chooser, "_share_now", lambda _: 0.5):
        cluster.heal(12 * SECOND_US)
        assert cluster.quorum() == HOT
        cluster.stop("SG")
        cluster.start("SG", "NL,SG,IN,UK,BR")  # as if the links were bad for a moment
        cluster.heal(15 * SECOND_US)
    assert cluster.quorum() == HOT != cluster.predicted(0.5)


def test_a_brief_absence_of_a_member_during_a_calm_ends_no_epoch():
    cluster = hot_cluster()
    cluster.heal(60 * SECOND_US)
    cluster.stop("BR")
    cluster.heal(15 * SECOND_US)
    assert cluster.quorum() == HOT


def test_no_change_slows_the_sites_that_have_clients():
    cluster = Cluster("SG,SC,JP,TW,OR")
    idle = cluster.quorum()
    cluster.contend(6, ["SC", "OR"])
    assert cluster.quorum() == idle


def test_only_the_central_sites_of_seven_schedule_uncontended_batches():
    cluster = Cluster("SG,AU,UK,IN,BE,TW,DE")
    for site in range(cluster.n):
        cluster.submit(site, append(f"key {site}", "x"))
    cluster.heal(SECOND_US)
    scheduling = [
        name for name, site in zip(cluster.names, cluster.sites, strict=True) if site.protocol.status()["scheduled"]
    ]
    assert scheduling == cluster.quorum() == ["SG", "AU", "IN", "TW"]
    assert cluster.sites[0].protocol.coordinator.contention.counts == (7, 4, 7, 0)


@pytest.mark.parametrize(("test", "mutant"), FIXED_QUORUM, ids=[mutant.name for _, mutant in FIXED_QUORUM])
def test_removing_any_rule_of_the_choice_makes_a_test_fail(test, mutant, monkeypatch):
    mutate(mutant, monkeypatch)
    with pytest.raises(AssertionError):
        globals()[test]()


@pytest.mark.parametrize("size", [3, 5, 7])
def test_the_predicted_mean_on_one_key_is_within_three_percent_of_rafts_or_better(size):
    for sites in Random(size).sample(list(combinations(EARTH.sites, size)), 100):
        matrix = EARTH.only(sites)
        assert sum(predict(matrix.rtt_us, 1).contended_us) / size <= 1.03 * bounds.best_leader(matrix).mean_us, sites


@pytest.mark.parametrize("seed", range(30))
def test_the_search_for_the_best_quorum_skips_no_better_one(seed):
    rng = Random(seed)
    at_us = [rng.choice([rng.randrange(2_000), rng.randrange(300_000)]) for _ in range(rng.randint(1, 9))]
    n = len(at_us)
    distances = Distances(n, {site: [abs(a - b) for b in at_us] for site, a in enumerate(at_us)})
    eligible = sorted(rng.sample(range(n), rng.randint(n // 2, n)))
    choices = [0, *map(bitmap, combinations(eligible, quorums(n).slow))]
    for share in (0.01, 0.3, 1):
        least_us = min(distances.cost_us(each, share) for each in choices)
        assert distances.cost_us(distances.best(eligible, share), share) == pytest.approx(least_us)
