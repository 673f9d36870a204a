"""A short overload in a seed: a steady load on narrow links, one trigger, and the time until latency is normal again.

Other seeds have too few commands to keep a link full. Here the load fills a share of the links, which is measured
first. It ends once all sites are served as before the trigger. `BackToNormal` judges how long that took.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from itertools import permutations
from statistics import median
from typing import Final

from epaxos.command import Entry
from epaxos.engine.submission import Limits
from epaxos.ids import ReplicaId
from epaxos.kv.keyspace.codes import Op
from epaxos.protocols.interface import NEVER
from epaxos.testing.checkers.record import Call, Form, Part
from epaxos.testing.invariants.base import Aftermath
from epaxos.testing.sim import faults
from epaxos.testing.sim.faults import Swarm
from epaxos.testing.sim.loads.workload import Clients
from epaxos.testing.sim.network import THROTTLE
from epaxos.testing.sim.random_streams import RandomStreams, between, chance, pick

SECOND_US: Final = 1_000_000
WRITES_PER_S: Final = 12
"""The steady load of all sites together. The rate of the links follows from it."""
WINDOW_US: Final = 2 * SECOND_US
"""The period over which traffic and latencies are measured."""
LOAD_US: Final = 2 * SECOND_US
"""The beginning of the load. The links are up by then, and a leader is elected."""
SLACK_US: Final = 12 * SECOND_US
"""The time that a cluster gets to recover, beyond twice the time in which its spare capacity drains the excess."""
COPIES_MAX: Final = {100: 3, 1_000: 2, 4_000: 2}
"""The sizes of values, and how many times its usual traffic each may cost. An echo request weighs like a small one."""
TRIGGERS: Final = ("burst", "spike", "dip", "narrow", "freeze", "syncs")
"""More writes at all sites, or at one; slower links everywhere, or between two sites; a frozen replica; slow disks."""


def calm_swarm(rngs: RandomStreams, n: int, without: frozenset[str]) -> Swarm:
    """Return the swarm of a seed with an overload: distant replicas as they ship, and no other fault."""
    rng, swarm = rngs["overload.swarm"], faults.draw(rngs, n, frozenset(faults.KINDS))
    delays_us = {frozenset(pair): between(rng, 15_000, 60_000) for pair in permutations(range(n), 2)}
    return replace(
        swarm,
        fault_us=60 * SECOND_US,
        delay_us=tuple(tuple(delays_us.get(frozenset((a, b)), 0) for b in range(n)) for a in range(n)),
        calm_us=NEVER,
        jitter=pick(rng, (0.0, 0.1, 0.5)),
        turn_us=0,
        inputs_max=1_000,
        measured=True,
        limits=Limits(),
        retry_us=100_000,
        preferred=0,
        eager=False,
        encore=False,
        bytes_per_s=1 << 30,
    )


class Overload:
    """The clients and the trigger of one run. `end` is called when the load has ended."""

    def __init__(self, clients: Clients, end: Callable[[], None]) -> None:
        self._clients, self._end = clients, end
        self._world = world = clients.world
        self._rng = rng = world.rngs["overload"]
        self.trigger = pick(rng, TRIGGERS)
        self._share = pick(rng, (0.4, 0.6))
        """How much of the busiest link the steady load fills."""
        self._size_bytes = pick(rng, tuple(COPIES_MAX))
        self._is_hot = chance(rng, 0.5)
        """True if every second write goes to one key."""
        self._writes: dict[int, tuple[tuple[ReplicaId, bool], int]] = {}
        """For each call, its group (the site, and whether its key is hot) and its time."""
        self._took_us: dict[int, int] = {}
        self._normal_us: dict[tuple[ReplicaId, bool], float] = {}
        """For each group, the highest median latency that counts as normal."""
        self._mark = 0, 0
        """The bytes on all links and the number of writes, when the traffic was last measured."""
        self._copies_max = 0.0
        self._frozen: ReplicaId | None = None
        self.aftermath: Aftermath | None = None
        clients.limit(0)
        for site in range(world.n):
            world.at(LOAD_US + between(rng, 0, self._interval_us), self._steady, site, 0)
        world.at(LOAD_US + WINDOW_US, self._warm)

    @property
    def _interval_us(self) -> int:
        return self._world.n * SECOND_US // WRITES_PER_S

    # -- the clients

    def _steady(self, site: ReplicaId, number: int) -> None:
        if self.aftermath is None:
            self._write(site, number)
            pause_us = between(self._rng, self._interval_us // 2, self._interval_us * 3 // 2)
            self._world.after(pause_us, self._steady, site, number + 1)

    def _write(self, site: ReplicaId, number: int) -> None:
        clients, node, is_hot = self._clients, self._world.nodes[site], self._is_hot and number % 2 == 0
        if not node.up or site == self._frozen:
            return
        clients.total += 1
        key = clients.commands.keys[0] if is_hot else b"k%d" % clients.total
        value = (b"%d" % clients.total).ljust(self._size_bytes)
        form = Form((Entry(Op.SET, 0, key, value),), "set", (Part(key, "set", value),), pure=False)
        (call,) = clients.ask(node, clients.new_connection_id(), None, [form], 10 * SECOND_US).calls
        self._writes[call.number] = (site, is_hot), self._world.now_us

    def answered(self, call: Call) -> None:
        """Record the latency of a write."""
        if call.number in self._writes:
            self._took_us[call.number] = self._world.now_us - self._writes[call.number][1]

    def _medians_us(self, from_us: int, until_us: int) -> dict[tuple[ReplicaId, bool], float]:
        """Return the median latency of each group in that period. A write without a reply counts as endless."""
        groups = defaultdict(list)
        for number, (group, at_us) in self._writes.items():
            if from_us <= at_us < until_us:
                groups[group].append(self._took_us.get(number, NEVER))
        return {group: median(took_us) for group, took_us in groups.items()}

    def _copies(self) -> float:
        """Return how many bytes each byte of a value has cost for each receiver, since the last call."""
        before, self._mark = self._mark, (sum(self._world.bytes_to), len(self._writes))
        value_bytes = (self._mark[1] - before[1]) * self._size_bytes * (self._world.n - 1)
        return (self._mark[0] - before[0]) / max(1, value_bytes)

    # -- the phases

    def _warm(self) -> None:
        self._copies()
        self._world.after(WINDOW_US, self._narrow, self._world.network.sent_bytes.copy())

    def _narrow(self, before: dict[tuple[ReplicaId, ReplicaId], int]) -> None:
        """Give the links the rate of which the load needs its share."""
        world, self._copies_max = self._world, COPIES_MAX[self._size_bytes] * self._copies()
        most_bytes = max((sent - before.get(link, 0) for link, sent in world.network.sent_bytes.items()), default=1)
        # Say that each of seven sites has written 3 times in the window, for a mean of 3.4. The load would fill more.
        writes = Counter(site for (site, _), at_us in self._writes.values() if at_us >= world.now_us - WINDOW_US)
        period_us = min(WINDOW_US, max(writes.values()) * self._interval_us)
        world.network.bytes_per_s = max(1, int(most_bytes * SECOND_US / period_us / self._share))
        world.after(WINDOW_US + SECOND_US, self._inject)

    def _inject(self) -> None:
        world = self._world
        longest_us = 2 * max(map(max, world.swarm.delay_us))  # a batch may take another path after the trigger
        # Most of these medians are from before the links became narrow, and lack the time that a value needs on one.
        longest_us += self._size_bytes * SECOND_US // world.network.bytes_per_s
        medians_us = self._medians_us(LOAD_US, world.now_us - SECOND_US)
        self._normal_us = {group: 2 * (min(us, SECOND_US) + longest_us) for group, us in medians_us.items()}
        world.trace.line(f"{world.now_us} {self.trigger} on {world.network.bytes_per_s} bytes a second")
        self._copies()
        lasts_us, excess_us = self._pull()
        world.after(lasts_us, self._calm, 2 * int(excess_us / (1 - self._share)) + SLACK_US)

    def _pull(self) -> tuple[int, float]:
        """Begin the trigger. Return how long it lasts, and for how long its excess would fill the links."""
        world, rng, lasts_us = self._world, self._rng, 3 * SECOND_US
        sites = sorted(range(world.n), key=lambda _: rng.random())
        if self.trigger in ("burst", "spike"):
            for site in sites if self.trigger == "burst" else sites[:1]:
                for number in range(round(2 * SECOND_US / self._share / self._interval_us)):
                    world.after(between(rng, 0, SECOND_US), self._write, site, number)
            return SECOND_US, SECOND_US * (1 + self._share)
        if self.trigger in ("dip", "narrow"):
            for source, target in permutations(sites if self.trigger == "dip" else sites[:2], 2):
                world.network.throttle(source, target, world.now_us + lasts_us)
            return lasts_us, lasts_us * (self._share - 1 / THROTTLE)
        if self.trigger == "freeze":
            self._frozen = sites[0]
            world.nodes[sites[0]].pause(world.now_us + lasts_us)
        else:
            for node in world.nodes:
                node.lag_us = between(rng, SECOND_US // 2, SECOND_US)
        return lasts_us, lasts_us * self._share

    def _calm(self, limit_us: int) -> None:
        self._frozen = None
        for node in self._world.nodes:
            node.lag_us = 0
        self._world.after(WINDOW_US + SECOND_US, self._look, self._world.now_us, 0, limit_us)

    def _look(self, calm_us: int, back_us: int, limit_us: int) -> None:
        """End the load if latency was normal in the window from `back_us` after the trigger, or it is too late."""
        medians_us = self._medians_us(calm_us + back_us, calm_us + back_us + WINDOW_US)
        if back_us <= limit_us and any(us > self._normal_us.get(group, NEVER) for group, us in medians_us.items()):
            self._world.after(SECOND_US, self._look, calm_us, back_us + SECOND_US, limit_us)
            return
        self.aftermath = Aftermath(self.trigger, back_us, limit_us, self._copies(), self._copies_max)
        self._world.network.bytes_per_s = self._world.swarm.bytes_per_s
        self._end()
