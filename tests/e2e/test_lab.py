"""Labs for real: namespaces, packets that take their time, links that change, and nothing left behind."""

import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic, time_ns
from typing import NamedTuple

import pytest
import trio
from click.testing import CliRunner

from epaxos.bench.experiments.compare import CompareOptions, run_compare
from epaxos.bench.experiments.failover import FailoverOptions, run_failover
from epaxos.bench.harness import outage, places
from epaxos.bench.harness.cell import CellError, run_cell
from epaxos.bench.harness.cluster import ClusterSpec
from epaxos.bench.load.workload import CellLoad
from epaxos.errors import ConfigError
from epaxos.node.peers.tcp_network import SLOW_START
from epaxos.runtime.terminal.pidfd import pidfd_open, pidfd_send_signal
from epaxos.topology import Matrix
from epaxos.topology.__main__ import topology
from epaxos.topology.lab import Lab, LabError, bring_up, find, state as lab_state, tear_down
from epaxos.topology.lab.measure import SO_TIMESTAMPNS, _Probe
from epaxos.topology.lab.namespaces import existing, inside, prompt
from epaxos.topology.lab.tun import router_pid

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.netns,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

NAME = f"test{os.getpid()}"
OTHER = f"other{os.getpid()}"
MATRIX = Matrix(
    name="small",
    sites=("A", "B", "C"),
    rtt_us=((0, 20_000, 40_000), (20_000, 0, 60_000), (40_000, 60_000, 0)),
)


@pytest.fixture
def lab() -> Iterator[Lab]:
    try:
        yield bring_up(MATRIX, name=NAME)
    finally:
        tear_down(NAME)


def running(name: str) -> list[int]:
    """The processes whose words name a lab."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().split(b"\0")
        except FileNotFoundError, ProcessLookupError:
            continue
        if name.encode() in words:
            found.append(int(process.name))
    return found


def left(name: str) -> list[str]:
    """What there is of a lab."""
    found = [*existing(lab_state.namespace_prefix(name)), *map(str, lab_state.DIRECTORY.glob(f"*{name}*"))]
    return [*found, *map(str, running(name))]


def let_end(name: str) -> None:
    """What a tool was just starting when it was killed finds its parent gone, and ends by itself."""
    for pid in running(name):
        with suppress(ProcessLookupError):
            descriptor = pidfd_open(pid)
            select.select([descriptor], [], [], 20.0)
            os.close(descriptor)


def of_this_machine() -> str:
    """Its own links and routes, which labs leave alone."""
    shown = (["ip", "-brief", "link"], ["ip", "route", "show", "table", "all"])
    return "".join(subprocess.run(words, capture_output=True, text=True, check=True).stdout for words in shown)


def test_packets_take_as_long_as_the_matrix_says(lab: Lab) -> None:
    measured = lab.measure()
    assert set(measured) == {("A", "B"), ("A", "C"), ("B", "C")}
    for (a, b), rtt_us in measured.items():
        assert rtt_us is not None and rtt_us >= MATRIX.between_us(a, b)


def test_the_packets_of_a_way_are_spread_so_that_one_stall_delays_few(lab, monkeypatch):
    sent_s, ping = [], _Probe.ping

    def noted(probe, *way):
        if way == (0, 1):
            sent_s.append(monotonic())
        ping(probe, *way)

    monkeypatch.setattr(_Probe, "ping", noted)
    lab.measure()
    assert sent_s[len(sent_s) // 2] - sent_s[0] > 0.25  # a slow machine only spreads them further


def test_links_change_while_they_are_used(lab: Lab) -> None:
    lab.partition([["A"]])
    cut = find(NAME).measure()
    assert cut["A", "B"] is cut["A", "C"] is None and cut["B", "C"] is not None
    lab.heal()
    lab.change("B-C", {"delay": "100ms"})
    lab.change("A>B", {"loss": "100%"})
    changed = find(NAME).measure()
    assert changed["B", "C"] is not None and changed["B", "C"] >= 200_000
    assert changed["A", "B"] is None
    lab.heal()
    assert None not in find(NAME).measure().values()


class Arrival(NamedTuple):
    """One packet at the other end of a link: which it was, when it left, and how long it took by the kernel's clock."""

    number: int
    sent_us: int
    took_us: int


def sent(lab: Lab, source: str, target: str, count: int, *, size: int = 64, gap_s: float = 0.0) -> list[Arrival]:
    """So many packets of that size one way, at most `gap_s` apart, in the order in which they arrive."""
    state = lab.state
    with inside(state.namespace(source)):
        out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with inside(state.namespace(target)):
        there = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    arrivals = []
    with out, there, prompt():
        there.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        there.bind((state.address(target), 0))
        for number in range(count):
            out.sendto(struct.pack("qq", number, time_ns()).ljust(size), there.getsockname())
            arrivals += _arrived(there, gap_s)
        while new := _arrived(there, 1.0):
            arrivals += new
    return arrivals


def _arrived(there: socket.socket, within_s: float) -> list[Arrival]:
    """Waits so long for a packet, then takes all there are."""
    found = []
    while select.select([there], [], [], 0.0 if found else within_s)[0]:
        packet, ancillary, _, _ = there.recvmsg(2_000, 64)
        number, sent_ns = struct.unpack_from("qq", packet)
        seconds, nanoseconds = struct.unpack("qq", ancillary[0][2])
        found.append(Arrival(number, sent_ns // 1_000, (seconds * 1_000_000_000 + nanoseconds - sent_ns) // 1_000))
    return found


def test_jitter_spreads_packets_and_keeps_their_order(lab: Lab) -> None:
    lab.change("A>B", {"delay": "20ms", "jitter": "4ms"})
    arrivals = sent(lab, "A", "B", 300, gap_s=0.001)
    assert [arrival.number for arrival in arrivals] == list(range(300))
    took_us = sorted(arrival.took_us for arrival in arrivals)
    assert took_us[-10] - took_us[10] > 4_000


def test_some_packets_are_lost_and_some_overtake(lab: Lab) -> None:
    """Shares within five standard deviations."""
    lab.change("A>B", {"loss": "20%"})
    assert 400 * 0.8 - 40 <= len(sent(lab, "A", "B", 400, gap_s=0.0005)) <= 400 * 0.8 + 40
    lab.heal()
    lab.change("A>B", {"delay": "30ms", "reorder": "20%"})
    arrivals = sent(lab, "A", "B", 400, gap_s=0.0005)
    early = [arrival for arrival in arrivals if arrival.took_us < 30_000]
    assert len(arrivals) == 400 and 80 - 40 <= len(early) <= 80 + 40
    numbers = [arrival.number for arrival in arrivals]
    assert numbers != sorted(numbers)


def test_a_slow_link_lets_through_what_it_can_and_is_fast_again_once_it_is_healed(lab: Lab) -> None:
    """Thirty packets of 7 904 bits fit into the queue, and take 237 ms at 1 Mbit/s. A busy host only lengthens that."""

    def burst_us() -> int:
        first, *others, last = sent(lab, "A", "B", 30, size=960)
        assert len(others) == 28
        return last.sent_us + last.took_us - first.sent_us

    lab.change("A>B", {"rate": "1mbit"})
    assert burst_us() > 220_000
    lab.heal()
    assert any(burst_us() < 110_000 for _ in range(5))


def test_the_queue_of_a_link_holds_a_quarter_of_a_second_whatever_the_size_of_its_packets(lab: Lab) -> None:
    lab.change("A>B", {"rate": "1mbit", "delay": "300ms"})
    assert len(sent(lab, "A", "B", 200, size=16)) == 200
    flood = sent(lab, "A", "B", 300, size=1_400)
    assert 20 < len(flood) < 300 and flood[-1].took_us < 1_000_000


@pytest.mark.parametrize("slow", ["rate=20kbit", "delay=10s"])
@pytest.mark.parametrize("is_cut", [False, True])
def test_old_packets_neither_cross_a_cut_nor_stall_a_healed_link(lab: Lab, slow: str, is_cut: bool) -> None:
    lab.impose(f"A>B delay=2s {slow}")
    with inside(lab.state.namespace("A")):
        out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with inside(lab.state.namespace("B")):
        there = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with out, there:
        there.bind((lab.state.address("B"), 0))
        for _ in range(20):
            out.sendto(bytes(1_400), there.getsockname())
        assert not select.select([there], [], [], 0.1)[0]
        if is_cut:
            lab.partition([["A"]])
            assert not select.select([there], [], [], 3)[0]
        lab.heal()
        out.sendto(b"new", there.getsockname())
        there.settimeout(5)
        assert there.recv(2_000) == b"new"


def test_a_measurement_allows_for_jitter_reordering_and_rates(lab: Lab) -> None:
    lab.impose("A-B delay=0ms jitter=2ms, A-C delay=100ms jitter=20ms, B>C reorder=10%, C>B rate=50kbit")
    assert not lab.off(lab.measure())


def test_a_shell_inside_a_region_can_take_its_lab_down(lab: Lab) -> None:
    down = f"{sys.executable} -m topology down --name {NAME}; sleep 100"
    done = subprocess.run(lab.command_in("A", ["sh", "-c", down]), capture_output=True, text=True, check=False)
    assert "3 regions taken down" in done.stdout and left(NAME) == []


def test_no_figure_is_taken_on_links_that_are_not_those_of_the_matrix(lab: Lab, tmp_path: Path) -> None:
    lab.change("A-C", {"delay": "22ms"})
    spec = ClusterSpec(names=MATRIX.sites, directory=tmp_path, lab=lab)
    with pytest.raises(CellError, match=r"A-C: 44\.\d ms instead of 40\.0 ms"):
        trio.run(run_cell, spec, MATRIX, CellLoad(seconds=1.0), lambda words: None)


def test_programs_run_inside_and_end_with_the_lab(lab: Lab) -> None:
    words = lab.command_in("B", ["sleep", "1000"])
    process = subprocess.Popen(words)
    listed = subprocess.run(
        lab.command_in("A", ["ip", "-json", "address"]), capture_output=True, text=True, check=True
    ).stdout
    addresses = [info["local"] for device in json.loads(listed) for info in device["addr_info"]]
    assert lab.state.address("A") in addresses
    tear_down(NAME)
    assert process.wait() == -signal.SIGKILL
    assert left(NAME) == []


def test_two_labs_are_apart(lab: Lab) -> None:
    other = bring_up(MATRIX, name=OTHER)
    try:
        other.partition([["A"], ["B"], ["C"]])
        assert set(other.measure().values()) == {None}
        assert None not in lab.measure().values()
        with pytest.raises(LabError, match="already"):
            bring_up(MATRIX, name=NAME)
    finally:
        tear_down(OTHER)
    assert left(OTHER) == []
    assert None not in lab.measure().values()


@pytest.mark.parametrize("after_lines", [0, 1])
def test_a_set_up_that_was_killed_leaves_nothing_behind_once_it_is_taken_down(after_lines: int) -> None:
    """Killed as soon as its state is there, and when all is there and it has said so; a lab alongside it stays."""
    before = of_this_machine()
    words = [sys.executable, "-m", "topology", "up", "gryff5", "--name", NAME]
    other = bring_up(MATRIX, name=OTHER)
    try:
        with subprocess.Popen(words, stdout=subprocess.PIPE) as tool:
            assert tool.stdout is not None
            if after_lines:
                tool.stdout.readline()
            else:
                while not (lab_state.DIRECTORY / f"{NAME}.json").exists():
                    os.sched_yield()
            tool.kill()
        assert left(NAME)
        tear_down(NAME)
        let_end(NAME)
        assert left(NAME) == []
        assert None not in other.measure().values()
    finally:
        tear_down(NAME)
        tear_down(OTHER)
    assert left(OTHER) == [] and of_this_machine() == before


def test_a_router_that_died_is_told(lab: Lab) -> None:
    if lab.state.backend != "tun":
        return
    pid = router_pid(lab.state)
    assert pid is not None
    descriptor = pidfd_open(pid)
    pidfd_send_signal(descriptor, signal.SIGKILL)
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    poll.poll()
    os.close(descriptor)
    for more, shown in (([], "GONE"), (["--json"], '"error"')):
        said = CliRunner().invoke(topology, ["status", "--name", NAME, *more])
        assert said.exit_code == 1 and shown in said.stdout and f"topology down --name {NAME}" in said.stderr
    for use in (lab.heal, lab.measure):
        with pytest.raises(LabError, match="is gone"):
            use()


@pytest.mark.parametrize(
    "script",
    [
        "echo; for i in $(seq 500); do sleep 20 & sleep 0.002; done",
        "hop() { if [ $1 = 0 ]; then sleep 20; else hop $(($1 - 1)) & fi; }; echo; hop 900",
    ],
    ids=["a loop", "each process starts the next and exits"],
)
def test_down_ends_programs_that_keep_starting_others(lab: Lab, script: str) -> None:
    with subprocess.Popen(lab.command_in("A", ["sh", "-c", script]), stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
        tear_down(NAME)
        assert select.select([shell.stdout], [], [], 10)[0], "a survivor holds the pipe open"


@pytest.mark.alone  # the benchmark refuses links that a busy machine has slowed
def test_a_comparison_runs_on_the_links_that_it_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(places, "NAME", NAME)
    options = CompareOptions(
        sites=("CA", "VA", "IR"), leaders=("none",), conflicts=(0.0,), seconds=3, clients=3, links=("CA-VA cut",)
    )
    result = run_compare(options, lambda text: None)
    (cell,) = result.cells
    assert Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip() in result.notes[0]
    assert cell.links == "CA-VA cut" and not any(site.failed for site in cell.sites.values())
    assert cell.sites["CA"].cdf_us[0] >= 151_000, "no write can do without the link to IR"
    assert left(NAME) == []


@pytest.mark.alone  # the benchmark refuses links that a busy machine has slowed
def test_clients_without_a_voter_cross_the_links_of_the_lab(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(places, "NAME", NAME)
    options = CompareOptions(
        replicas=("CA",), weights=(("CA", 1), ("JP", 3)), leaders=("none",), conflicts=(0.0,), seconds=2, clients=2
    )
    (cell,) = run_compare(options, lambda text: None).cells
    assert {site: (each.answered, each.failed) for site, each in cell.sites.items()} == {"CA": (5, 0), "JP": (15, 0)}
    assert cell.sites["CA"].cdf_us[0] < 113_000 <= cell.sites["JP"].cdf_us[0]


def test_the_command_line_does_all_of_it() -> None:
    def run(*words: str, code: int = 0) -> str:
        done = CliRunner().invoke(topology, [*words, "--name", NAME])
        assert done.exit_code == code, done.output
        return done.output

    try:
        assert "5 regions of gryff5" in run("up", "gryff5")
        assert json.loads(run("status", "--json"))["regions"][0]["site"] == "CA"
        run("set", "CA-JP", "delay=300ms", "loss=2%")
        assert "CA>JP: delay 300.0 ms loss 2 %" in run("status")
        run("set", "VA-OR", "cut")
        assert "OR>VA: cut" in run("status") and "VA-OR: nothing" in run("measure", code=1)
        run("partition", "CA,VA")
        assert "CA-IR: nothing" in run("measure", code=1)
        run("heal")
        assert "every link has the delay of the matrix" in run("status")
    finally:
        run("down")
    assert left(NAME) == []


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        (["up", "gryff5", "--name", "No-Name"], 2, "is not a name for a lab"),
        (["status", "--name", "nosuchlab"], 1, "there is no lab nosuchlab"),
        (["down", "--name", "../x"], 2, "is not a name for a lab"),
    ],
)
def test_what_cannot_be_is_refused(words: list[str], code: int, why: str) -> None:
    done = subprocess.run([sys.executable, "-m", "topology", *words], capture_output=True, text=True, check=False)
    assert done.returncode == code and why in done.stderr


@pytest.mark.parametrize(
    ("way", "words", "why"),
    [
        ("A-X", {"delay": "1ms"}, "no site 'X'"),
        ("A-B", {"delay": "1h"}, "delay=1h: write a number and its unit: us, ms, s"),
        ("A-B", {"delay": "1000s"}, "at most 10 s"),
        ("A-B", {"loss": "200%"}, "at most 100%"),
        ("A-B", {"colour": "red"}, "a link has no 'colour'"),
    ],
)
def test_a_link_that_cannot_be_is_refused_and_nothing_changes(
    lab: Lab, way: str, words: dict[str, str], why: str
) -> None:
    with pytest.raises(ConfigError, match=why):
        lab.change(way, words)
    assert find(NAME).state.links == lab.state.original()


def test_both_ends_of_a_connection_get_the_congestion_control_of_the_lab(lab: Lab) -> None:
    lab.use_congestion_control("reno")
    with lab.socket_in("A") as listener, lab.socket_in("B") as caller:
        listener.bind((lab.state.address("A"), 0))
        listener.listen()
        caller.connect(listener.getsockname())
        with listener.accept()[0] as called:
            for end in (caller, called):
                assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"reno"


def test_failover_runs_under_cubic_whatever_the_host_uses(monkeypatch: pytest.MonkeyPatch) -> None:
    async def show_routes(spec, *_):
        command = ["ip", "-n", spec.lab.state.namespace("CA"), "route"]
        raise CellError((await trio.run_process(command, capture_stdout=True)).stdout.decode())

    monkeypatch.setattr(places, "NAME", NAME)
    monkeypatch.setattr(outage, "run", show_routes)
    with pytest.raises(CellError, match="congctl cubic"):
        run_failover(FailoverOptions(sites=("CA", "VA", "IR"), rate_per_s=1))


def test_a_lab_turns_slow_start_off_in_its_regions_and_not_on_the_machine(request: pytest.FixtureRequest) -> None:
    before = SLOW_START.read_text()
    lab = request.getfixturevalue("lab")
    for site in lab.sites:
        with inside(lab.state.namespace(site)):
            assert SLOW_START.read_text() == "0\n" or not os.access(SLOW_START, os.W_OK)
    assert SLOW_START.read_text() == before


def test_the_error_for_a_missing_lab_names_the_labs_that_exist(lab: Lab) -> None:
    with pytest.raises(LabError, match=f"there is no lab {OTHER}: choose one of .*{NAME}.* with --name"):
        find(OTHER)
