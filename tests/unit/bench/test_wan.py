"""The emulated wide-area links: delay and bandwidth in virtual time, and the relay's process on real sockets."""

import math
import socket
from contextlib import ExitStack, suppress

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterError
from epaxos.bench.harness.wan import open_wan
from epaxos.bench.harness.wan.loop import Loop
from epaxos.bench.harness.wan.relay import BUFFER_BYTES, HOST, Flow, Relay
from epaxos.topology import Matrix

MATRIX = Matrix(name="two", sites=("A", "B"), rtt_us=((0, 2_000), (2_000, 0)))


class Virtual(Loop):
    """A link from A to B, in a loop whose time jumps while no socket is ready."""

    def __init__(self, stack):
        super().__init__()
        self.time_s, self._stack, self.relay = 0.0, stack, Relay(self)
        stack.enter_context(self._selector)
        self.set()
        self.link = self.relay._links["A", "B"]

    def now_s(self):
        return self.time_s

    def wait(self, within_s):
        ready = super().wait(0)
        self.time_s += 0 if ready else within_s + 1e-9
        return ready

    def set(self, delay_s=0.05, is_cut=False):
        self.relay.set_link("A", "B", delay_s=delay_s, mbit_per_s=8, is_cut=is_cut)

    def carry(self, data, *, is_read=True):
        """Send data over a new connection. Return the bytes that are still unsent, and those that have arrived."""
        sender, source, target, receiver = map(self._stack.enter_context, (*socket.socketpair(), *socket.socketpair()))
        unsent, arrived = bytearray(data), bytearray()

        def send():
            with suppress(BlockingIOError):
                del unsent[: sender.send(unsent)]
            self.on_writable(sender, send if unsent else None)

        for each in (sender, target):
            each.setblocking(False)
        send()
        Flow(self, self.link, source, target, lambda: None)
        self.on_readable(receiver, (lambda: arrived.extend(receiver.recv(1 << 20))) if is_read else None)
        return unsent, arrived

    def run(self, until=lambda: False, for_s=100):
        end_s = self.time_s + for_s
        self.at(end_s, lambda: None)
        while not until() and self.time_s < end_s:
            self.step()


@pytest.fixture
def virtual():
    with ExitStack() as stack:
        yield Virtual(stack)


@pytest.mark.parametrize("connections", [1, 3])
def test_connections_share_the_bandwidth(connections, virtual):
    data = bytes(range(250)) * 2_000
    arrivals = [virtual.carry(data)[1] for _ in range(connections)]
    virtual.run(until=lambda: all(len(each) == len(data) for each in arrivals))
    assert arrivals == [data] * connections
    assert virtual.time_s == pytest.approx(0.05 + 0.5 * connections)
    assert virtual.relay.bytes_to("B") == connections * len(data)


def test_a_cut_holds_bytes_back_until_it_heals(virtual):
    data = bytes(range(250)) * 2_000
    _, arrived = virtual.carry(data)
    virtual.run(for_s=0.01)
    virtual.set(is_cut=True)
    virtual.run()
    assert arrived == b""
    virtual.set()
    virtual.run()
    assert arrived == data


def test_a_shorter_delay_lets_no_byte_overtake(virtual):
    data = bytes(range(251)) * 2_000
    virtual.set(delay_s=1)
    _, arrived = virtual.carry(data)
    virtual.run(for_s=0.2)
    virtual.set(delay_s=0.01)
    virtual.run()
    assert arrived == data


def test_a_receiver_that_does_not_read_blocks_the_sender(virtual):
    unsent, _ = virtual.carry(bytes(4 * BUFFER_BYTES), is_read=False)
    virtual.run()
    assert BUFFER_BYTES < len(unsent) < 3 * BUFFER_BYTES


async def everything(stream):
    return b"".join([data async for data in stream])


@pytest.mark.trio
async def test_a_route_carries_both_directions_and_the_close():
    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    async with listener, open_wan(MATRIX, mbit_per_s=100) as wan:
        port = await wan.route("A", "B", listener.socket.getsockname()[1])
        wan.links["B", "A"].cut()
        async with await trio.open_tcp_stream(HOST, port) as lost:
            await lost.send_all(b"lost")
            await lost.send_eof()
            assert await lost.receive_some() == b""
        wan.links["B", "A"].heal()
        async with await trio.open_tcp_stream(HOST, port) as caller:
            await caller.send_all(b"question")
            await caller.send_eof()
            async with await listener.accept() as called:
                assert await everything(called) == b"question"
                await called.send_all(b"answer")
            assert await everything(caller) == b"answer"
        assert (wan.bytes_to("B"), wan.bytes_to("A"), wan.connections()) == (8, 6, [])

        async with await trio.open_tcp_stream(HOST, port) as caller, await listener.accept() as called:
            (connection,) = wan.connections()
            wan.close(connection)
            assert (await everything(caller), await everything(called), wan.connections()) == (b"", b"", [])


@pytest.mark.trio
async def test_a_link_without_a_limit_holds_what_its_receiver_does_not_read_yet():
    data = b"".join(number.to_bytes(4) * 1_000 for number in range(4_000))
    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    async with listener, open_wan(MATRIX, mbit_per_s=math.inf, slow=2) as wan:
        assert wan.links["A", "B"].delay_s == 0.002
        port = await wan.route("A", "B", listener.socket.getsockname()[1])
        async with await trio.open_tcp_stream(HOST, port) as caller:
            await caller.send_all(data)
        async with await listener.accept() as called:
            assert await everything(called) == data


@pytest.mark.trio
async def test_a_relay_that_has_ended_is_an_error_and_no_hang():
    async with open_wan(MATRIX, mbit_per_s=100) as wan:
        with pytest.raises(ClusterError, match="relay"):
            wan.ask("no_such_method")
        with pytest.raises(ClusterError, match="relay"):
            wan.links["A", "B"].cut()
