"""Bursts of large writes between regions, on whole replicas in virtual time. Limits have their defaults."""

import itertools
import json
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple
from unittest.mock import patch

import trio

import epaxos
from epaxos.testing.virtual import network
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from tests.support.filler import filler, head_of

MBIT: Final = 125_000
"""One Mbit/s, in bytes a second."""
CALM_S: Final = 8
"""A cluster serves again if no small write has taken over a second for this long."""
SESSION_CALLS: Final = 500


class Counts(epaxos.VersionedMachine):
    """Counts how often each command was applied. A `filler` counts as its head."""

    def __init__(self) -> None:
        self.counts = Counter[str]()

    def apply(self, command: bytes) -> bytes:
        self.counts[head_of(command).decode()] += 1
        return b"done"

    def save(self) -> list[bytes]:
        return [json.dumps(self.counts, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.counts = Counter(json.loads(b"".join(chunks)))


async def succeeds(call: Awaitable[object]) -> bool:
    """Return whether a call gets a result."""
    try:
        await call
    except epaxos.Rejected, epaxos.Unknown:
        return False
    return True


async def write(replica: epaxos.Replica, key: bytes) -> float:
    """Repeat a small write until it succeeds, and return the seconds that this took."""
    began_s = trio.current_time()
    while not await succeeds(replica.propose(key, writes=[key])):  # noqa: ASYNC110 (a client's retries)
        await trio.sleep(0.1)
    return trio.current_time() - began_s


@asynccontextmanager
async def regions(
    protocol: str,
    sites: int = 3,
    rtt_ms: int = 80,
    preferred: str = "",
    machine: Callable[[], Counts] = Counts,
    within_s: float = 600,
    **limits: int,
) -> AsyncIterator[tuple[VirtualCluster[Counts], list[str]]]:
    """Yield a cluster that serves on wide links, and its names with that of the leader first."""
    text = f'cluster = "bursts"\nprotocol = "{protocol}"\n'
    for at, name in enumerate("ABCDEFG"[:sites], 1):
        text += f'[[replica]]\nname = "{name}"\npeer = "127.0.0.{at}:7400"\nclient = "127.0.0.{at}:7401"\n'
    text += f'[leader]\npreferred = "{preferred}"\n' * bool(preferred)
    text += "[limits]\n" + "".join(f"{key} = {value}\n" for key, value in limits.items())
    async with open_cluster(epaxos.Config.parse(text), machine) as cluster:
        with trio.fail_after(within_s):
            for wire in cluster.network.wires():
                wire.delay_us, wire.window_bytes = rtt_ms * 500, 1 << 24
            await cluster.start()
            await trio.sleep(3 + rtt_ms / 50)
            for replica in list(cluster.replicas.values()):
                await write(replica, b"first")
            roles = {name: replica.status()["detail"].get("role") for name, replica in cluster.replicas.items()}
            yield cluster, sorted(roles, key=lambda name: (roles[name] != "leader", name))


@dataclass(frozen=True, kw_only=True)
class Burst:
    """Large writes that are submitted at once, while every site writes a few bytes to its own key twice a second."""

    protocol: str = "epaxos"
    mbit: int = 1
    burst_s: int = 32
    """The time that the burst takes on one narrow link, rounded to whole commands."""
    kb: int = 100
    sites: int = 3
    narrow: str = "all"
    """The narrow links: "all", those of the "sender" or of another "peer", or the "one" from the sender to the leader.

    With "leader" all are narrow and the leader sends. Otherwise the last site does."""
    retry: bool = True
    """True if each call is repeated in a session until it has a result."""
    rtt_ms: int = 80
    senders: int = 1
    hot: bool = False
    """True if all large writes have one key."""
    shared: bool = False
    """True if all writes have one key, also the small ones, which then begin before the burst."""
    cut: str = ""
    """The sites between which the links break for a second."""
    cut_s: float = 0
    """The time from the start of the burst until they break."""
    idle_s: int = 0
    """The time before the burst. An idle cluster gets a fixed quorum."""
    barrier_s: int = 0
    """The pause between writes without a key at the first site, which conflict with the whole burst. 0 is none."""
    rates: tuple[float, ...] = ()
    """The rate of the sender's link to each peer, in units of `mbit`, if they differ."""
    seed: int = 0
    """Unless it is 0, it draws a delay for each link, and a time below 50 ms at which each large write begins."""
    has_setting: bool = False
    """True if `limits.flight_bytes` is what a narrow link carries in a second."""

    def __str__(self) -> str:
        changed = [f"{key}={value}" for key, value in vars(self).items() if value != getattr(Burst, key)]
        return ",".join(changed) or "plain"

    @property
    def count(self) -> int:
        """The number of large writes."""
        return max(1, self.mbit * MBIT * self.burst_s // (self.kb * 1_000))

    @property
    def link_s(self) -> float:
        """The exact time that they take on one narrow link."""
        return self.count * self.kb * 1_000 / (self.mbit * MBIT)


class Figures(NamedTuple):
    """What a burst has cost."""

    again: float
    """The time until all calls have ended and all sites serve again, divided by `Burst.link_s`."""
    sent: float
    """The bytes on all links, divided by those of the applied large writes to each peer."""
    wait_s: float
    """The longest small write at a site that sends no burst, and is not the one narrow peer."""
    warnings: int
    """The lines of the sender's log that name the setting."""


class _Run:
    def __init__(self, burst: Burst, cluster: VirtualCluster[Counts], names: list[str]) -> None:
        self.burst, self.cluster, self.names = burst, cluster, names
        sender = names[0 if burst.narrow == "leader" else -1]
        self.senders = [sender, *[name for name in names if name != sender][: burst.senders - 1]]
        self.sessions: list[epaxos.Session] = []
        self.results: dict[str, bool] = {}
        self.waits_s = dict.fromkeys(names, 0.0)
        self.served_s = dict.fromkeys(names, 0.0)
        self.troubled_s = 0.0
        self.rng = random.Random(burst.seed)

    async def prepare(self) -> None:
        burst, sender = self.burst, self.senders[0]
        for pair in itertools.combinations(self.names, 2) if burst.seed else ():
            there, back = self.cluster.network.wires(*pair)
            there.delay_us = back.delay_us = self.rng.randrange(10_000, 110_000)
        await trio.sleep(burst.idle_s)
        for at in range(max(burst.senders, burst.count // SESSION_CALLS + 1) * burst.retry):
            async with self.cluster.replicas[self.senders[at % burst.senders]].session(close=False) as session:
                self.sessions.append(session)
        ends = {"sender": {sender}, "one": {sender, self.names[0]}, "peer": {self.names[1]}}.get(burst.narrow, set())
        for pair in itertools.permutations(self.names, 2):
            if ends <= set(pair):
                wire = self.cluster.network.wire(*pair)
                wire.bytes_per_s = burst.mbit * MBIT
                wire.window_bytes = max(network.WINDOW_BYTES, wire.bytes_per_s * burst.rtt_ms // 200)
        for peer, rate in zip(self.names, burst.rates, strict=False):
            for wire in self.cluster.network.wires(sender, peer):
                wire.bytes_per_s = int(rate * burst.mbit * MBIT)

    async def write_small(self, name: str) -> None:
        while True:
            took_s = await write(self.cluster.replicas[name], b"hot" if self.burst.shared else name.encode())
            self.waits_s[name], self.served_s[name] = max(self.waits_s[name], took_s), trio.current_time()
            if took_s > 1:
                self.troubled_s = trio.current_time()
            await trio.sleep(0.5)

    async def write_barrier(self) -> None:
        while self.burst.barrier_s:
            await trio.sleep(self.burst.barrier_s)
            await succeeds(self.cluster.replicas[self.names[0]].propose(b"barrier"))

    async def break_links(self) -> None:
        if self.burst.cut:
            await trio.sleep(self.burst.cut_s)
            self.cluster.network.cut(*self.burst.cut)
            await trio.sleep(1)
            self.cluster.network.heal()

    async def write_large(self, at: int) -> None:
        burst, name = self.burst, f"k{at}"
        command = filler(burst.kb * 1_000, name.encode())
        keys = [b"hot" if burst.hot or burst.shared else name.encode()]
        if burst.seed:
            await trio.sleep(self.rng.random() / 20)
        if burst.retry:
            session = self.sessions[at % len(self.sessions)]
            number = session.take()
            while not await succeeds(session.propose(command, writes=keys, number=number)):  # noqa: ASYNC110 (retries)
                await trio.sleep(0.1)
        replica = self.cluster.replicas[self.senders[at % burst.senders]]
        self.results[name] = burst.retry or await succeeds(replica.propose(command, writes=keys))
        self.troubled_s = trio.current_time()

    def applied(self, name: str) -> dict[str, int]:
        return {key: times for key, times in self.cluster.machines[name].counts.items() if key[0] == "k"}

    def is_calm(self) -> bool:
        return (
            len(self.results) == self.burst.count
            and min(self.served_s.values()) > self.troubled_s + CALM_S
            and all(self.applied(name) == self.applied(self.senders[0]) for name in self.names)
        )


async def measure(burst: Burst) -> Figures:
    """Send a burst. Asserts that the cluster recovers, and that each acknowledged write is applied once everywhere."""
    sizes, put = [], network._Pipe._put

    def counted(pipe: network._Pipe, chunk: bytes) -> None:
        sizes.append(len(chunk))
        put(pipe, chunk)

    limits = {"flight_bytes": burst.mbit * MBIT} if burst.has_setting else {}
    async with regions(burst.protocol, burst.sites, burst.rtt_ms, **limits) as (cluster, names):
        run = _Run(burst, cluster, names)
        await run.prepare()
        began_s = trio.current_time() + 2 * burst.shared
        with patch.object(network._Pipe, "_put", counted), trio.move_on_after(3 * burst.link_s + 2 * CALM_S) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.write_barrier)
                for name in names:
                    nursery.start_soon(run.write_small, name)
                if burst.shared:
                    await trio.sleep_until(began_s)
                nursery.start_soon(run.break_links)
                for at in range(burst.count):
                    nursery.start_soon(run.write_large, at)
                while not run.is_calm():  # noqa: ASYNC110 (calm is the absence of events)
                    await trio.sleep(1)
                nursery.cancel_scope.cancel()
    applied = run.applied(names[0])
    assert not scope.cancelled_caught, f"the cluster has not recovered, and {len(run.results)} calls have ended"
    assert not cluster.failures and set(applied.values()) == {1}
    assert all(name in applied for name, has_result in run.results.items() if has_result)
    others = [name for name in names if name not in run.senders and (burst.narrow, name) != ("peer", names[1])]
    return Figures(
        again=round((run.troubled_s - began_s) / burst.link_s, 2),
        sent=round(sum(sizes) / (len(applied) * burst.kb * 1_000 * (burst.sites - 1)), 2),
        wait_s=round(max(run.waits_s[name] for name in others), 1),
        warnings=sum("limits.flight_bytes" in str(each) for each in cluster.events(run.senders[0])),
    )
