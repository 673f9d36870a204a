"""What a lab tells `ip` and `tc`, read back by a model of the kernel, against links that differ in every direction."""

import re
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from random import Random

import pytest
from click.testing import CliRunner

from epaxos.errors import ConfigError
from epaxos.runtime import system
from epaxos.topology.__main__ import topology
from epaxos.topology.lab import Lab, LabError, find, netem, state as lab_state, tun
from epaxos.topology.lab.links import Link

pytestmark = pytest.mark.skipif(not system.IS_LINUX, reason="labs need Linux")

SITES = ("CA", "VA", "IR", "JP")
PAIRS = list(permutations(SITES, 2))
NETEM = re.compile(
    r"limit 100000 delay (?P<delay>\d+)us(?: (?P<jitter>\d+)us distribution normal)?(?: loss (?P<loss>[\d.]+)%)?"
    r"(?: reorder (?P<reorder>[\d.]+)%)? rate 100000000000bit"
)


class Kernel:
    """Devices, routes and queues, as the lines have made them."""

    def __init__(self):
        self.peers, self.routes, self.homes, self.queues = {}, {}, {}, {}
        self.refuses = lambda namespace, line: False

    def batch(self, tool, lines, *, namespace=None):
        for line in lines:
            if self.refuses(namespace, line):
                raise LabError("tc: refused")
            match line.split():
                case ["link", "add", "name", a, _, _, "netns", here, *_, b, "address", _, "netns", there]:
                    self.peers |= {(here, a): there, (there, b): here}
                case ["address", "add", address, "dev", "lo"]:
                    self.homes[namespace] = address
                case ["route", "add", address, "dev", device, *_]:
                    self.routes[namespace, address] = device
                case ["qdisc", "replace", "dev", device, "root", "handle", handle, "netem", *words]:
                    if self.queues.get((namespace, device), {}).get("handle") != handle:
                        self.queues[namespace, device] = {"handle": handle}
                    self.queues[namespace, device]["netem"] = " ".join(words)
                case ["qdisc", "replace", "dev", device, "parent", "1:1", "tbf", "rate", rate, _, _, "limit", limit]:
                    self.queues[namespace, device] |= {"rate": int(rate.removesuffix("bit")), "limit": int(limit)}
                case words:
                    assert tool == "ip", words

    def queue(self, a, b):
        """Return the queue that a packet from one site to the address of another meets."""
        here, there = f"epaxos-lab-{a}", f"epaxos-lab-{b}"
        device = self.routes[here, self.homes[there]]
        assert self.peers[here, device] == there
        return self.queues[here, device]

    def check(self, links):
        for pair, link in links.items():
            queue = self.queue(*pair)
            said = {name: float(text or 0) for name, text in NETEM.fullmatch(queue["netem"]).groupdict().items()}
            loss = 100 if link.cut else 100 * link.loss
            wanted = {
                "delay": link.delay_us or 1,
                "jitter": link.jitter_us,
                "loss": loss,
                "reorder": 100 * link.reorder,
            }
            assert said == pytest.approx(wanted, abs=1e-6) and queue.get("rate", 0) == link.rate_bps
            assert not link.rate_bps or queue["limit"] == max(6_000, link.rate_bps // 8 // 4)


@pytest.fixture
def kernel(monkeypatch, tmp_path):
    made, rng = Kernel(), Random(0)
    monkeypatch.setattr(netem, "batch", made.batch)
    monkeypatch.setattr(lab_state, "DIRECTORY", tmp_path)
    lengths_us = {pair: rng.randrange(1, 150_000) for pair in PAIRS}
    state = lab_state.State(name="lab", backend="netem", matrix="m", sites=SITES, lengths_us=lengths_us)
    state.write()
    netem.start(state)
    made.check({pair: Link(delay_us=us) for pair, us in lengths_us.items()})
    return made


def run(*words):
    return CliRunner().invoke(topology, words, catch_exceptions=False).output


@pytest.mark.parametrize("seed", range(5))
def test_each_direction_gets_the_properties_that_were_set_for_it(kernel, seed):
    rng, wanted = Random(seed), {pair: link.to_json() for pair, link in find("lab").state.links.items()}
    for _ in range(25):
        (a, b), number = rng.choice(PAIRS), rng.choice([0, rng.randrange(1, 100)])
        way, pairs = rng.choice([([f"{a}>{b}"], [(a, b)]), ([f"{a}-{b}"], [(a, b), (b, a)]), ([], PAIRS)])
        word, name, value = rng.choice(
            [
                (f"delay={number}ms", "delay_us", number * 1_000),
                (f"jitter={number}us", "jitter_us", number),
                (f"loss={number / 10}%", "loss", number / 1_000),
                (f"reorder={number}%", "reorder", number / 100),
                (f"rate={number}mbit", "rate_bps", number * 10**6),
                (f"rate={number}kbit", "rate_bps", number * 1_000),
                ("cut", "cut", True),
            ]
        )
        changed = {pair: wanted[pair] | {name: value} for pair in pairs}
        if any(each["reorder"] and each["rate_bps"] for each in changed.values()):
            with pytest.raises(ConfigError, match="more than its `rate`"):
                run("set", *way, word)
        else:
            run("set", *way, word)
            wanted |= changed
        kernel.check({pair: Link(**values) for pair, values in wanted.items()})
    run("heal")
    kernel.check(find("lab").state.original())


@pytest.mark.parametrize(
    ("first", "then", "is_emptied"),
    [
        ("loss=1%", "cut", True),
        ("rate=1mbit", "rate=2mbit", True),
        ("rate=1mbit", "rate=0bit", True),
        ("delay=5s", "delay=50ms", True),
        ("jitter=1s", "jitter=0ms", True),
        ("delay=80ms", "delay=50ms", False),
        ("delay=80ms", "rate=1mbit", False),
        ("rate=1mbit", "loss=1%", False),
    ],
)
def test_packets_in_flight_are_dropped_only_if_they_would_falsify_the_new_link(kernel, first, then, is_emptied):
    run("set", "CA-VA", first)
    there, back = kernel.queue("CA", "VA"), kernel.queue("VA", "CA")
    run("set", "CA>VA", then)
    assert (kernel.queue("CA", "VA") is not there) == is_emptied and kernel.queue("VA", "CA") is back


def test_a_change_that_is_refused_half_way_is_undone(kernel):
    kernel.refuses = lambda namespace, line: namespace.endswith("IR") and "tbf" in line
    with pytest.raises(LabError, match="refused"):
        run("set", "delay=7ms", "rate=1mbit")
    assert "every link has the delay of the matrix" in run("status")
    kernel.check(find("lab").state.original())


@pytest.mark.parametrize("words", [("jitter=2148ms",), ("rate=1mbit", "reorder=25%")])
def test_set_refuses_under_netem_what_only_the_router_can_do(kernel, monkeypatch, words):
    with pytest.raises(ConfigError, match=r"CA>VA: .* `--backend tun`"):
        run("set", "CA-VA", *words)
    state, applied = find("lab").state, []
    kernel.check(state.original())
    assert state.links == state.original()
    state.backend = "tun"
    state.write()
    monkeypatch.setattr(tun, "apply", applied.append)
    run("set", "CA-VA", *words)
    assert [each.links == each.original() for each in applied] == [False]


def test_changes_at_the_same_time_all_take_effect(kernel):
    labs = {pair: find("lab") for pair in PAIRS}
    with ThreadPoolExecutor(len(PAIRS)) as pool:
        list(pool.map(lambda pair: labs[pair].change(">".join(pair), {"loss": "1%"}), PAIRS))
    links = find("lab").state.links
    assert {link.loss for link in links.values()} == {0.01}
    kernel.check(links)


def test_a_measurement_allows_for_jitter_and_still_sees_a_wrong_delay(kernel):
    lab: Lab = find("lab")
    lab.impose("delay=50ms, CA-VA jitter=10ms")
    assert not lab.off({("CA", "VA"): 130_000, ("CA", "IR"): 105_000})
    assert len(lab.off({("CA", "VA"): 140_000, ("CA", "IR"): 106_000})) == 2
