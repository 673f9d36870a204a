"""The router's wake-ups and arrival times, between socket pairs and on a clock that moves only while it sleeps."""

import select
import socket
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest

from epaxos.topology.lab import router
from epaxos.topology.lab.links import Link

ADDRESSES = [bytes([10, 77, 0, 1]), bytes([10, 77, 0, 2])]
DELAY_US = 50_000
SLACK_US = DELAY_US * router.ACK_SLACK_PERCENT // 100


def packet(data: bytes = b"", *, flags: int = 0x10, protocol: int = 6) -> bytes:
    """Return an IPv4 packet from the first site to the second. Its TCP header has 12 bytes of options."""
    ip = b"\x45" + bytes(8) + bytes([protocol]) + bytes(2) + b"".join(ADDRESSES)
    return ip + bytes(12) + bytes([8 << 4, flags]) + bytes(18) + data


class Bench:
    """A router between two sites."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.pairs = [socket.socketpair(type=socket.SOCK_DGRAM) for _ in ADDRESSES]
        for device, _ in self.pairs:
            device.setblocking(False)
        devices, link = [device.fileno() for device, _ in self.pairs], Link(delay_us=DELAY_US)
        self.router = router.Router(devices, ADDRESSES, [{1: router.Way(1, link)}, {0: router.Way(0, link)}])

    def select(self, devices: list[int], _w: object, _x: object, patience_s: float) -> tuple[list[int], None, None]:
        readable = select.select(devices, [], [], 0)[0]
        self.now_ns += 0 if readable else round(patience_s * 1e9)
        return readable, None, None

    def send(self, at_us: int, *packets: bytes) -> None:
        self.now_ns = at_us * 1_000
        for each in packets:
            self.pairs[0][1].send(each)
        while select.select([self.pairs[0][0]], [], [], 0)[0]:
            self.router.step(1)

    def wake(self) -> tuple[int, list[bytes]]:
        """Let the router sleep for up to a second. Return when it woke, and the packets that it delivered."""
        self.router.step(1)
        arrived = []
        with suppress(BlockingIOError):
            while True:
                arrived.append(self.pairs[1][1].recv(2_000, socket.MSG_DONTWAIT))
        return self.now_ns // 1_000, arrived


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    made = Bench()
    monkeypatch.setattr(router, "monotonic_ns", lambda: made.now_ns)
    monkeypatch.setattr(router, "select", SimpleNamespace(select=made.select))
    yield made
    for pair in made.pairs:
        for end in pair:
            end.close()


@pytest.mark.parametrize(
    "sent",
    [
        packet(b"x"),
        packet(flags=0x12),
        packet(flags=0x11),
        packet(flags=0x14),
        packet(protocol=17),
        packet()[:28],
        packet(bytes(1_448)),
    ],
    ids=["data", "SYN", "FIN", "RST", "UDP", "short", "full"],
)
def test_other_packets_than_bare_acknowledgements_arrive_on_time(bench: Bench, sent: bytes) -> None:
    bench.send(0, sent, sent)
    assert bench.wake() == (DELAY_US, [sent, sent])


def test_a_queue_holds_a_quarter_of_a_second_of_its_rate() -> None:
    way, rng = router.Way(1, Link(delay_us=DELAY_US, rate_bps=800_000)), Random(0)
    arrivals_ns = [way.arrival_ns(0, 1_000, rng) for _ in range(30)]
    assert arrivals_ns == [(DELAY_US + 10_000 * count) * 1_000 for count in range(1, 26)] + [None] * 5


@pytest.mark.parametrize("is_cut", [False, True])
def test_a_cut_and_a_new_rate_empty_the_queue(bench: Bench, is_cut: bool) -> None:
    def follow(**properties: int) -> None:
        links = {("A", "B"): Link(delay_us=DELAY_US, **properties)}
        bench.router.follow(SimpleNamespace(sites=("A", "B"), links=links))

    follow(rate_bps=8_000)
    bench.send(0, packet(bytes(900)), packet(bytes(900)))
    follow(rate_bps=8_000 * is_cut, cut=is_cut)
    follow(rate_bps=8_000 * is_cut)
    bench.send(0, packet(b"x"))
    assert bench.wake() == (DELAY_US + 53_000 * is_cut, [packet(b"x")])
    assert not [*bench.wake()[1], *bench.wake()[1], *bench.wake()[1]]


def test_many_packets_in_flight_share_their_wake_ups(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router, "MANY", 3)
    monkeypatch.setattr(router, "sleep", lambda s: setattr(bench, "now_ns", bench.now_ns + round(s * 1e9)))
    for at_us in (0, 100, 200):
        bench.send(at_us, packet(b"x"))
    bench.now_ns = (DELAY_US - 100) * 1_000
    assert bench.wake() == (DELAY_US - 100 + round(router.TICK_S * 1e6), [packet(b"x")] * 3)


def test_an_acknowledgement_shares_the_wake_up_of_later_data_and_keeps_its_place(bench: Bench) -> None:
    bench.send(0, packet())
    bench.send(SLACK_US // 2, packet(b"x"))
    assert bench.wake() == (DELAY_US + SLACK_US // 2, [packet(), packet(b"x")])
    assert bench.wake() == (DELAY_US + SLACK_US // 2 + 1_000_000, [])


def test_an_acknowledgement_is_never_early_and_waits_no_longer_than_its_slack(bench: Bench) -> None:
    bench.send(0, packet(b"x"))
    bench.send(1, packet())
    assert bench.wake() == (DELAY_US, [packet(b"x")])
    assert bench.wake() == (DELAY_US + 1 + SLACK_US, [packet()])


def test_device_that_is_down_loses_its_packets_and_the_router_goes_on(bench: Bench) -> None:
    bench.pairs[1][0].shutdown(socket.SHUT_WR)
    bench.send(0, packet(b"x"))
    assert bench.wake() == (DELAY_US, [])
