"""Clients that wait for entries of streams, at the gateway of a fake replica."""

import pytest
import trio
from trio.testing import MockClock

from tests.support.gateway import NULL, Site, said, settled

pytestmark = pytest.mark.trio


@pytest.fixture
async def site(autojump_clock: MockClock, nursery: trio.Nursery) -> Site:
    return Site(nursery)


def entry(key: str, id_: str) -> bytes:
    shown = b"$%d\r\n%b\r\n" % (len(id_), id_.encode())
    return b"*1\r\n*2\r\n$1\r\n%b\r\n*1\r\n*2\r\n%b*2\r\n$1\r\na\r\n$1\r\n1\r\n" % (key.encode(), shown)


async def test_every_reader_gets_what_follows_its_id(autojump_clock: MockClock, site: Site) -> None:
    await site.ask("xadd s 5-0 a 1")
    readers = [await site.client(f"xread block 0 streams t s 0 {after}") for after in ("$", "$", "5-0", "6-0")]
    before = len(site.replica.submitted)
    await site.ask("xadd s 6-0 a 1")
    assert [await said(each) for each in readers] == [entry("s", "6-0")] * 3 + [b""]
    assert len(site.replica.submitted) - before == 1 + 3, "nobody else tries"
    await site.ask("xadd t 1-0 a 1")
    assert await said(readers[3]) == entry("t", "1-0")
    assert len(site.gateway.blocked_clients) == 0


async def test_the_last_id_is_that_of_the_first_attempt(autojump_clock: MockClock, site: Site) -> None:
    await site.ask("xadd s 5-0 a 1")
    site.replica.holding = True
    reader = await site.client("xread block 0 streams s $")
    at = len(site.replica.submitted) - 1
    site.replica.answer(at)  # it finds nothing, and an entry follows before the gateway can look
    site.replica.holding = False
    await site.ask("xadd s 6-0 a 1")
    assert await said(reader) == entry("s", "6-0")


async def test_an_entry_goes_to_one_consumer_of_a_group(autojump_clock: MockClock, site: Site) -> None:
    await site.ask("xgroup create s g 0 mkstream")
    waiting = [await site.client(f"xreadgroup group g c{number} count 1 block 0 streams s >") for number in range(50)]
    before = len(site.replica.submitted)
    for number in (1, 2, 3):
        await site.ask(f"xadd s {number}-0 a 1")
    assert [await said(each) for each in waiting[:5]] == [entry("s", f"{number}-0") for number in (1, 2, 3)] + [b""] * 2
    assert len(site.replica.submitted) - before == 3 + 3
    assert (await site.ask("xpending s g")).startswith(b"*4\r\n:3\r\n")


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("xgroup destroy s g", b"-NOGROUP the consumer group this client was blocked on no longer exists\r\n"),
        ("del s", b"-UNBLOCKED the stream key no longer exists\r\n"),
        ("set s 1", b"-UNBLOCKED the stream key no longer exists\r\n"),
    ],
)
async def test_consumers_learn_that_their_group_has_gone(
    autojump_clock: MockClock, site: Site, command: str, why: bytes
) -> None:
    await site.ask("xgroup create s g 0 mkstream")
    consumers = [await site.client(f"xreadgroup group g {name} block 0 streams s >") for name in ("al", "bo")]
    reader = await site.client("xread block 0 streams s 0")
    await site.ask(command)
    assert [await said(each) for each in (*consumers, reader)] == [why, why, b""]


@pytest.mark.parametrize("words", ["xread block 1500 streams s $", "xreadgroup group g al block 1500 streams s >"])
async def test_the_time_of_a_reader_ends(autojump_clock: MockClock, site: Site, words: str) -> None:
    await site.ask("xgroup create s g 0 mkstream")
    client = await site.client(words)
    await trio.sleep(1.499)
    assert await said(client) == b""
    await trio.sleep(0.002)
    assert await said(client) == NULL
    await settled()
    assert len(site.gateway.blocked_clients) == 0
