"""Publish and subscribe as clients and a Redis server know it, against three replicas."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
import redis
import redis.asyncio
import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from tests.conftest import WITHIN_S
from tests.e2e.redis_pair import Talk, packed, redis_server

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

NAMES: Final = ("CA", "VA", "IR")
END: Final = b"the end of the replies"

CONVERSATION: Final = """\
A subscribe news
A subscribe a b a
B publish news one
A psubscribe ne* x*
B publish news two
B publish other three
A ssubscribe news
B spublish news four
B publish news ~
A unsubscribe a
B publish a five
B publish b six
A unsubscribe b x
A unsubscribe
A unsubscribe
B publish b seven
A punsubscribe x*
A punsubscribe
A sunsubscribe
B publish news eight
A subscribe news
A reset
B publish news nine"""
"""What a subscriber (A) and a publisher (B) say; `~` is the empty word. No two patterns match one message, and no two
subscriptions end at once: Redis has an order of its own then."""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Three running replicas."""
    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path)) as running:
        await running.wait_ready(within_s=WITHIN_S)
        yield running


def said(port: int, dialect: bytes) -> list[list[bytes]]:
    """What both clients get after each line of the conversation."""
    talks = {name: Talk(port) for name in "AB"}
    found = []
    for talk in talks.values():
        talk.ask(b"hello", dialect)
    for line in CONVERSATION.splitlines():
        who, *words = line.split(" ")
        talks[who].send(packed(*(b"" if word == "~" else word.encode() for word in words)))
        found += [until_the_end(talks[name]) for name in (who, *talks)]
    for talk in talks.values():
        talk.close()
    return found


def until_the_end(talk: Talk) -> list[bytes]:
    """Everything that has come for a client."""
    talk.send(packed(b"ping", END))
    heard = []
    while END not in (reply := talk.reply()):
        heard.append(reply)
    return heard


@pytest.mark.parametrize("dialect", [b"2", b"3"])
async def test_subscribers_get_what_redis_gives(cluster: LocalCluster, tmp_path: Path, dialect: bytes) -> None:
    with redis_server(tmp_path) as port:
        theirs = await trio.to_thread.run_sync(said, port, dialect)
        assert await trio.to_thread.run_sync(said, cluster.port("CA"), dialect) == theirs


@pytest.mark.parametrize("protocol", [2, 3])
async def test_threads_with_redis_py(cluster: LocalCluster, protocol: int) -> None:
    def listen() -> None:
        clients = {name: redis.Redis(port=cluster.port(name), protocol=protocol) for name in NAMES}
        heard: dict[str, list[Any]] = {name: [] for name in NAMES}
        done = {name: threading.Event() for name in NAMES}
        listeners = []
        for name, client in clients.items():
            pubsub = client.pubsub(ignore_subscribe_messages=True)

            def hear(message: dict[str, Any], name: str = name) -> None:
                heard[name].append((message["channel"], message["data"]))
                if message["data"] == b"last":
                    done[name].set()

            pubsub.subscribe(news=hear)
            pubsub.psubscribe(**{"new?": hear})
            for _ in range(2):
                pubsub.get_message(timeout=WITHIN_S)
            listeners.append((pubsub, pubsub.run_in_thread(sleep_time=0.01)))
        for number in range(100):
            assert clients[NAMES[number % 3]].publish("news", number) == 2
        clients["CA"].publish("news", "last")
        assert all(event.wait(WITHIN_S) for event in done.values())
        for pubsub, thread in listeners:
            thread.stop()
            thread.join()
            pubsub.close()
        assert [data for _, data in heard["CA"][:200:2]] == [b"%d" % number for number in range(100)]
        assert heard["CA"][:201] == heard["VA"][:201] == heard["IR"][:201]
        for client in clients.values():
            client.close()

    await trio.to_thread.run_sync(listen)


async def test_asyncio_with_redis_py(cluster: LocalCluster) -> None:
    async def listen() -> None:
        near = redis.asyncio.Redis(port=cluster.port("IR"))
        far = redis.asyncio.Redis(port=cluster.port("CA"))
        async with asyncio.timeout(WITHIN_S), near, far, near.pubsub() as pubsub:
            await pubsub.subscribe("news")
            assert (await anext(pubsub.listen()))["type"] == "subscribe"
            for number in range(100):
                async with far.pipeline(transaction=bool(number % 2)) as pipeline:
                    assert await pipeline.set("k", number).publish("news", number).execute() == [True, 0]
                assert (await anext(pubsub.listen()))["data"] == b"%d" % number
                assert await near.get("k") == b"%d" % number
            await pubsub.unsubscribe("news")
            assert (await anext(pubsub.listen()))["type"] == "unsubscribe"

    await trio.to_thread.run_sync(lambda: asyncio.run(listen()))
