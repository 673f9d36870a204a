"""Every text that a program can get, from any source and at any step, splits the log in two at every replica.

The log has many pages and several checkpoints, and the replicas execute its keys in different orders.
"""

from random import Random

import pytest
import trio

import epaxos
from epaxos.machines.interface import PlainLog
from epaxos.node.config.limits import LimitsConfig
from tests.support.cluster import KIB, running, small

KEYS = b"a", b"b", b"c"


@pytest.fixture(params=[1, 250])
def page_bytes(request, monkeypatch):
    """Let a page have one group of batches, or a few."""

    def engine(self, real=LimitsConfig.engine):
        limits = real(self)
        return limits._replace(internal=limits.internal._replace(history_page_bytes=request.param))

    monkeypatch.setattr(LimitsConfig, "engine", engine)
    return request.param


async def rest(replica, text, key):
    """Return the ids of the entries after a text, as the manual has a consumer read them, and if some may repeat."""
    try:
        return [entry.id async for entry in replica.log(text, key=key, follow=False)], False
    except epaxos.LogTruncated as error:
        assert error.only_repeats and key is None
        return [entry.id async for entry in replica.log(error.first, follow=False)], True


async def write_in_bursts(cluster, rng, key):
    """Return the texts of `position` and `snapshot` meanwhile, each with its replica and the ids that precede it."""

    async def burst(replica):
        await replica.propose_many((rng.randbytes(20), [rng.choice(KEYS)]) for _ in range(rng.randint(1, 3)))

    texts = []
    replicas = list(cluster.replicas.values())
    for number in range(6):
        async with trio.open_nursery() as nursery:
            for replica in replicas:
                nursery.start_soon(burst, replica)
        replica = rng.choice(replicas)
        text = (await replica.snapshot(fresh=True)).position if number % 2 else await replica.position(key=key)
        texts.append((text, replica, {entry.id async for entry in replica.log("", key=key, follow=False)}))
    await burst(replicas[0])
    return texts


async def read_in_steps(replica, key):
    """Return the texts of a reader and of its entries, each with its replica and the ids that precede it."""
    entries, had = replica.log("", key=key, follow=False), set()
    texts = {entries.position: set()}
    async for entry in entries:
        had = had | {entry.id}
        for text in (entry.position, entries.position):
            assert texts.setdefault(text, had) == had, "one text stands for two places"
    texts.setdefault(entries.position, had)
    return [(text, replica, before) for text, before in texts.items()]


@pytest.mark.trio
@pytest.mark.parametrize("key", [None, KEYS[0]])
async def test_entries_before_and_after_any_position_make_up_the_log_at_any_replica(
    autojump_clock, cluster_text, page_bytes, key
):
    rng = Random(page_bytes)
    async with running(small(cluster_text(3), log_bytes=1000 * KIB), PlainLog) as cluster:
        texts = await write_in_bursts(cluster, rng, key)
        texts += await read_in_steps(cluster.replicas["CA"], key)
        for replica in cluster.replicas.values():
            log = [entry async for entry in replica.log("", key=key, follow=False)]
            assert len({entry.checkpoint for entry in log}) >= 3
            for text, source, before in texts:
                after, may_repeat = await rest(replica, text, key)
                owed = [entry for entry in log if entry.id not in before]
                assert [each for each in after if each not in before] == [entry.id for entry in owed]
                repeated = [entry for entry in log if entry.id in before and entry.id in after]
                assert not repeated or (may_repeat and replica is not source)
                # A consumer keeps only the ids since the checkpoint of its last entry.
                kept_from = max((entry.checkpoint for entry in log if entry.id in before), default=0)
                assert all(entry.checkpoint == kept_from for entry in repeated)
