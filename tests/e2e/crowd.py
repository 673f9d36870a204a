"""Clients of real processes that share keys, and record what they see."""

from random import Random

import trio

import epaxos
from epaxos.bench.harness.cluster import LocalCluster
from epaxos.testing.checkers.record import Outcome
from epaxos.testing.client_history import History, Load


class Crowd:
    """Clients at every replica that share keys, until they are told to stop."""

    def __init__(self, cluster: LocalCluster, pause_s: float = 0) -> None:
        """Each client pauses this long between its commands. Without a pause the clients saturate the processors."""
        self._pause_s = pause_s
        self.history = History()
        self.load = Load(Random(11), readers=len(cluster.spec.names))
        self._names = cluster.spec.names
        self._file = cluster.spec.directory / "cluster.toml"
        self._done = trio.Condition()

    async def client(self, near: str) -> None:
        """One client, which goes to another replica when its own is gone."""
        async with epaxos.Client(self._file, near) as kv:
            while True:
                await self.history.call(f"client at {near}", self.load.next(), kv.execute)
                async with self._done:
                    self._done.notify_all()
                await trio.sleep(self._pause_s)

    async def answered(self, count: int) -> None:
        """Return when so many more commands were answered."""
        goal = self.history.counts()[Outcome.DONE] + count
        async with self._done:
            while self.history.counts()[Outcome.DONE] < goal:
                await self._done.wait()

    async def survey(self) -> None:
        """Read everything at every replica."""
        for near in self._names:
            async with epaxos.Client(self._file, near) as kv:
                for action in self.load.survey():
                    await self.history.call(f"reader at {near}", action, kv.execute)
