"""Rolling restarts under redis-py with its default retries, which repeat every command whose reply is lost."""

import itertools
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import redis
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S

pytestmark = pytest.mark.trio

NAMES = ("CA", "VA", "IR")


class Load:
    """What the clients of all sites were told."""

    def __init__(self) -> None:
        self.pushed: list[bytes] = []
        self.popped: list[bytes] = []
        self.counted: list[str] = []
        self.is_over = threading.Event()
        self._numbers = itertools.count()

    def push(self, kv: redis.Redis, site: str) -> None:
        kv.lpush(f"jobs:{site}", *(jobs := [b"%d" % next(self._numbers) for _ in range(8)]))
        self.pushed += jobs

    def pop(self, kv: redis.Redis, site: str) -> None:
        self.popped += (kv.brpop(f"jobs:{site}", 1) or ())[1:]

    def count(self, kv: redis.Redis, site: str) -> None:
        kv.incr(site)
        self.counted.append(site)

    def count_in_a_pipeline(self, kv: redis.Redis, site: str) -> None:
        kv.pipeline(transaction=False).incr(site).set(f"large:{site}", bytes(10_000)).incr(site).execute()
        self.counted += site, site

    def repeat(self, step: Callable[[redis.Redis, str], None], site: str, port: int) -> None:
        with redis.Redis("127.0.0.1", port, socket_timeout=WITHIN_S) as kv:
            while not self.is_over.wait(0.05):
                with suppress(redis.ConnectionError):  # the replica was down for all retries
                    step(kv, site)


@pytest.mark.parametrize("rounds", [pytest.param(1, marks=pytest.mark.e2e), pytest.param(20, marks=pytest.mark.long)])
async def test_rolling_restarts_lose_no_job_and_double_no_increment(tmp_path: Path, rounds: int) -> None:
    load = Load()
    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path, emulate="gryff5")) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        async with trio.open_nursery() as nursery:
            for site in NAMES:
                for step in load.push, load.count, load.count_in_a_pipeline, *[load.pop] * 8:
                    nursery.start_soon(trio.to_thread.run_sync, load.repeat, step, site, cluster.port(site))
            try:
                for site in NAMES * rounds:
                    with trio.fail_after(WITHIN_S):
                        before = load.counted.count(site)
                        while load.counted.count(site) < before + 10:  # noqa: ASYNC110  # threads count
                            await trio.sleep(0.05)
                    await cluster.stop(site)
                    await cluster.launch(site)
                    await cluster.wait_ready(within_s=WITHIN_S)
            finally:
                load.is_over.set()
        left = [job for site in NAMES for job in await cluster.ask("CA", "LRANGE", f"jobs:{site}", "0", "-1")]
        counts = {site: int(await cluster.ask("CA", "GET", site)) for site in NAMES}
    print(f"{len(load.pushed)} jobs pushed, {len(load.popped)} popped, {len(left)} left")
    print(f"{len(load.counted)} increments acknowledged, {sum(counts.values())} applied")
    assert load.popped and sorted(load.popped + left) == sorted(load.pushed)
    assert counts == Counter(load.counted)
