"""The rules of a virtual connection that the checkers of the store rely on."""

import pytest
import trio

from epaxos.testing.virtual.network import Wire, stream_pair

pytestmark = pytest.mark.trio


def distant():
    wires = Wire(), Wire()
    for wire in wires:
        wire.delay_us, wire.has_prompt_ends = 100_000, False
    return stream_pair(*wires)


async def test_half_close_travels_after_the_data_and_leaves_the_way_back_open(autojump_clock):
    client, server = distant()
    await client.send_all(b"request")
    await trio.sleep(0.05)
    await client.send_eof()
    assert [await server.receive_some() for _ in range(3)] == [b"request", b"", b""]
    assert trio.current_time() == pytest.approx(0.15)
    await server.send_all(b"reply")
    assert await client.receive_some() == b"reply"


async def test_closed_end_answers_data_with_a_reset_after_a_round_trip(autojump_clock):
    client, server = distant()
    client.close()
    await server.send_all(b"taken by the kernel")
    await trio.sleep(0.19)
    await server.send_all(b"and so is this")
    await trio.sleep(0.02)
    with pytest.raises(trio.BrokenResourceError):
        await server.send_all(b"refused")


async def test_close_with_a_full_window_frees_the_sender(autojump_clock, nursery):
    async def close_later():
        await trio.sleep(1)
        client.close()

    client, server = distant()
    client.set_window(16)
    nursery.start_soon(close_later)
    with trio.fail_after(2), pytest.raises(trio.BrokenResourceError):
        await server.send_all(bytes(17))


async def test_reset_from_a_tap_loses_the_data_that_was_sent(autojump_clock):
    client, server = distant()
    seen = []
    server.tap(lambda data: (seen.append(data), server.reset()))
    await server.send_all(b"reply")
    assert seen == [b"reply"]
    with pytest.raises(trio.BrokenResourceError):
        await client.receive_some()


async def test_send_queue_empties_when_data_arrives_though_nobody_reads(autojump_clock):
    client, _ = distant()
    await client.send_all(b"request")
    assert client.unacknowledged_bytes == 7
    await trio.sleep(0.1)
    assert client.unacknowledged_bytes == 0
