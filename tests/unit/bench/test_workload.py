"""Schedules of workloads, and the figures that their samples give."""

from collections import Counter

import hiredis
import pytest

from epaxos.bench.experiments.compare import CompareOptions
from epaxos.bench.harness.comparison import Seen, interval, summed
from epaxos.bench.load.open_loop import Resp
from epaxos.bench.load.schedule import Kind, draw
from epaxos.bench.load.workload import YCSB, CellLoad
from epaxos.errors import ConfigError
from epaxos.topology import load as load_matrix


def commands(name, **more):
    load = CellLoad(seconds=2, seeds=2, rate_per_s=5, hot_share=0, **YCSB[name], **more)
    plans = load.schedule(["A", "B"])
    assert plans == load.schedule(["A", "B"])
    return sorted((each for plan in plans.values() for client in plan for each in client), key=lambda each: each.at_us)


@pytest.mark.parametrize(("name", "reads"), [*zip(YCSB, (200, 380, 400, 380, 200), strict=True)])
def test_a_workload_has_its_share_of_reads_and_reads_only_written_keys(name, reads):
    written, kinds = set(), Counter()
    for each in commands(name, keys=3, zipf_keys=500):
        if each.kind is Kind.WRITE:
            written.update(each.keys)
        assert written >= set(each.keys)
        if each.at_us >= 0:
            kinds[each.kind] += 1
            assert len(set(each.keys)) == 3
    assert kinds == Counter({Kind.READ: reads, Kind.READ_THEN_WRITE if name == "ycsb-f" else Kind.WRITE: 400 - reads})


@pytest.mark.parametrize(
    "name",
    [
        "ycsb-a",
        pytest.param("ycsb-b", marks=pytest.mark.slow),
        pytest.param("ycsb-c", marks=pytest.mark.slow),
        pytest.param("ycsb-f", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("records", [10_000, 1_000_000])
def test_ycsb_keys_have_the_shares_of_ten_billion_items_whatever_the_records(name, records):
    load = CellLoad(seconds=1, rate_per_s=2_000, hot_share=0, zipf_keys=records, **YCSB[name])
    keys = Counter(each.key for client in draw(load.shape(), "A", "1") for each in client)
    shares = [count / keys.total() for _, count in keys.most_common()]
    assert shares[:2] == pytest.approx([1 / 26.47, 2**-0.99 / 26.47], rel=0.15)
    assert sum(share**2 for share in shares) == pytest.approx(0.0025, rel=0.2), "two commands have the same key"


def test_workload_d_inserts_and_reads_the_newest_key_most():
    newest, ages = 100, Counter()
    for each in commands("ycsb-d", zipf_keys=100):
        number = int(each.key.removeprefix(b"record:"))
        if each.kind is Kind.READ:
            ages[newest - number] += 1
        elif each.at_us >= -3_000_000:
            newest += 1
            assert number == newest
    assert ages.most_common(1)[0][0] == 0 == min(ages)


def test_reads_writes_and_seeds_are_summed_apart():
    writes = [(seed * 1_000_000, us, False) for seed, us in enumerate((90, 100, 110)) for _ in range(20)]
    seen = {"CA": Seen(writes + [(0, 7, True)] * 30, 0)}
    kinds = summed(load_matrix("gryff5"), "epaxos", None, CellLoad(seconds=1, seeds=3, read_share=0.5), seen).kinds
    assert (kinds["reads"].p50, kinds["writes"].p50, kinds["writes"].p99) == (7, 100, None)
    assert kinds["writes"].p50_error == pytest.approx(24.84, abs=0.02)
    assert interval(100, [100]) is None


def test_a_burst_widens_the_interval_of_a_p99_but_not_down_to_the_median():
    def writes(due_us):
        samples = [(due_us(us), us if us < 1_960 else 10 * us, False) for us in range(2_000)]
        seen = {"CA": Seen(samples[::2], 0), "VA": Seen(samples[1::2], 0)}
        return summed(load_matrix("gryff5"), "epaxos", None, CellLoad(seconds=1), seen).kinds["writes"]

    spread, burst = writes(lambda us: us % 20), writes(lambda us: us)
    assert spread.p99 == burst.p99 == 19_790
    assert (spread.p99_interval, burst.p99_interval) == ((19_690, 19_890), (1_937, 19_990))


def test_every_key_gets_the_prefix_and_a_reply_may_come_in_parts():
    resp, server = Resp(b"p:"), hiredis.Reader()
    server.feed(resp.ask([b"a", b"b"], b"v") + resp.ask([b"a"], None))
    assert [server.gets(), server.gets()] == [[b"MSET", b"p:a", b"v", b"p:b", b"v"], [b"GET", b"p:a"]]
    assert [resp.on_data(part)[0] for part in (b"$2\r\n", b"vv\r\n", b"$-1\r\n")] == [0, 1, 1]


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ({"workloads": ("ycsb-e",)}, "choose from"),
        ({"conflicts": ()}, "no workload"),
        ({"keys": 100, "value_bytes": 100_000}, "lower --keys"),
        ({"keys": 5, "zipf": (1.0,), "zipf_keys": 4}, "5 of 4 keys"),
        ({"rates": (float("nan"),)}, "rate_per_s"),
        ({"rates": (1e9,)}, "lower --rate"),
    ],
)
def test_an_impossible_load_is_refused(given, why):
    with pytest.raises(ConfigError, match=why):
        CompareOptions(**given).loads()[0].schedule(["A"])


def test_several_seeds_are_the_single_ones_in_a_row_each_with_its_burst():
    def arrivals(**seeds):
        (plan,) = CellLoad(seconds=2, clients=2, rate_per_s=5, burst=4, **seeds).schedule(["A"]).values()
        return sorted((each.at_us, each.key) for client in plan for each in client if each.at_us >= 0)

    single = [arrivals(seed=seed) for seed in (5, 6, 7)]
    assert arrivals(seed=5, seeds=3) == [(at * 2_000_000 + us, key) for at in range(3) for us, key in single[at]]
    assert len(single[0]) == 2 * 5 * (2 + 3) and sum(us < 1_000_000 for us, _ in single[0]) > 2 * 5 * 3
    assert CellLoad(seconds=2, seeds=3).shape().duration_s == 6


def test_a_site_has_its_share_of_the_clients_and_of_the_commands():
    plans = CellLoad(seconds=40, rate_per_s=1).schedule("ABC", {"A": 0.8, "B": 0.19, "C": 0.01})
    assert [len(plan) for plan in plans.values()] == [24, 6, 1]
    assert [sum(each.at_us >= 0 for client in plan for each in client) for plan in plans.values()] == [960, 228, 12]


def test_a_load_is_described_by_what_it_has():
    assert str(CellLoad(seconds=1)) == "2 % conflicts, 0 % reads, values of 16 bytes"
    assert str(CellLoad(seconds=1, zipf_keys=1_000_000, keys=100, burst=2, **YCSB["ycsb-d"])) == (
        "Zipf 0.99 over the newest 1,000,000 keys, 95 % reads, values of 1,000 bytes, 100 keys a command,"
        " 2 times the rate in the first second of each seed"
    )
