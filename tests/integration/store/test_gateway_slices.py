"""A connection whose commands keep the gateway busy lets the replica turn between them."""

from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from epaxos.kv.server.connection import SLICE_US
from epaxos.kv.server.gateway import Gateway
from epaxos.net.encrypted import _Encrypted
from epaxos.net.endpoint import Endpoint
from epaxos.net.loop import Loop
from tests.support.fake_replica import FakeReplica
from tests.support.gateway import Site, expect, settled, words

pytestmark = pytest.mark.trio

NO_CIPHER: Any = SimpleNamespace(encrypt=bytes, decrypt=bytes, has_ended=False)


@pytest.fixture(autouse=True)
def unsliced() -> None:
    """Takes the place of the fixture that turns slices off."""


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_a_pipeline_of_slow_local_commands_takes_many_turns(
    mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool
) -> None:
    turns: list[None] = []
    answered: Counter[int] = Counter()

    async def carry(stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
        return await loop.carry(stream, _Encrypted(NO_CIPHER, endpoint, rest) if is_encrypted else endpoint)

    def slowly(*args: Any) -> bytes:
        mock_clock.jump(SLICE_US / 1e6)
        answered[len(turns)] += 1
        return answer(*args)

    replica = FakeReplica()
    gateway = Gateway(replica, replica.config.limits, carry=carry)
    answer = gateway.answer
    monkeypatch.setattr(gateway, "answer", slowly)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with closing(Loop()) as loop:
        async with listener, trio.open_nursery() as nursery:
            nursery.start_soon(loop.run, lambda: turns.append(None))
            async with await trio.testing.open_stream_to_socket_listener(listener) as client:
                nursery.start_soon(gateway.serve, await listener.accept())
                replies = b"".join(b"$3\r\n%d\r\n" % number for number in range(100, 200))
                await expect(client, *(f"echo {number}" for number in range(100, 200)), replies=replies)
                await expect(client, "ping", replies=b"+PONG\r\n")
            nursery.cancel_scope.cancel()
    assert max(answered.values()) <= 3


async def test_the_rest_of_a_pipeline_waits_for_no_reply(
    nursery: trio.Nursery, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(nursery, FakeReplica(holding=True))
    take = site.gateway.scripts.take
    monkeypatch.setattr(site.gateway.scripts, "take", lambda *args, **more: mock_clock.jump(1) or take(*args, **more))
    client = await site.connect()
    await client.send_all(words("eval return 0") * 10)
    await settled()
    assert len(site.replica.submitted) == 10
