"""A lasting load that exceeds the links of a minority, and a second event during it. Whole replicas, in virtual time.

The sites of the minority are *thin*, and the others *healthy*. Every site also writes a few bytes once a second, and
`Figures` has the longest of those writes at a healthy site. In a scene with a *transfer*, a replica with wide links
begins to copy a state or a log, and the thin sites are its nearest peers.

Limits have their defaults, except that no log is retained for a voter that "fetches".
"""

import itertools
import math
import random
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import trio

import epaxos
from epaxos.testing.virtual.cluster import VirtualCluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.bursts import MBIT, Counts, regions, succeeds
from tests.support.filler import filler

WIDE_MBIT: Final = 100
EVENTS: Final = (
    *("crash", "freeze", "flap", "one way", "bridge", "loss"),
    *("voter", "read replica", "backup", "switch", "new epoch", "leases"),
)
FAULTS: Final = ("crash", "freeze", "flap", "one way", "bridge")
"""The events after which their victim does not count as healthy."""
TRANSFERS: Final = ("pulls", "fetches", "new disk", "read replica")
"""A voter that has missed an epoch "pulls" or "fetches" it, a voter gets a new disk, or a read replica starts."""
THIN_TRANSFER_S: Final = 15
"""The time that a transfer would take through a thin link."""


@dataclass(frozen=True, kw_only=True)
class Scene:
    """The first sites are the thin ones, and the last site is the operator's."""

    seed: int = 0
    """It draws the delays of the links, between 10 and 110 ms each way."""
    sites: int = 3
    thin: int = 1
    mbit: float = 1
    buffer_kb: int = 256
    """The bytes that a thin link holds outside the outbox, in kernels and routers."""
    loaded: str = "healthy"
    """The sites that write the load: the "healthy" ones, the "last" one, the "thin" ones, or "all"."""
    excess: float = 1.3
    """The rate of each loaded site, as a multiple of what a thin link carries."""
    kb: int = 100
    load_s: int = 100
    barrier: str = "checkpoint"
    """What conflicts with all keys every `barrier_s`: a "checkpoint", a "keyless" write, or "none"."""
    barrier_s: int = 10
    is_near: bool = False
    """True if the thin sites are the nearest peers of all."""
    is_busy: bool = False
    """True if thin sites begin two small writes a second, without waiting for the last."""
    is_hot: bool = False
    """True if the healthy sites share one key."""
    has_reads: bool = False
    """True if a read follows each small write, and is timed too."""
    writers: int = 7
    """The most healthy sites that make small writes. The others only read."""
    event: str = "none"
    victim: int = 0
    """The index of the site that the event strikes."""
    at_s: int = 40
    for_s: int = 8
    transfer: str = "none"

    def __str__(self) -> str:
        return ",".join(f"{key}={value}" for key, value in vars(self).items() if value != getattr(Scene, key))


def draw(seed: int) -> Scene:
    """Return a scene in which a healthy majority stays connected, also during the event."""
    rng = random.Random(f"thin {seed}")
    sites = rng.choice([3, 3, 3, 3, 5, 5, 5, 7])
    thin = rng.randint(1, sites // 2)
    has_spare = thin < sites // 2
    mbit = rng.choice([0.25, 0.5, 1, 2])
    return Scene(
        seed=seed,
        sites=sites,
        thin=thin,
        mbit=mbit,
        buffer_kb=rng.choice([256, 256, 4_096]),
        loaded=rng.choice(["healthy", "healthy", "healthy", "last", "thin", "all"]),
        excess=rng.choice([1.2, 1.5, 2.5 if sites == 3 else 1.3]),
        kb=int(mbit * rng.choice([150, 300, 450])),
        load_s=70,
        barrier=rng.choice(["checkpoint", "checkpoint", "keyless", "none"]),
        is_busy=rng.random() < 0.4,
        is_hot=rng.random() < 0.25,
        has_reads=rng.random() < 0.4,
        event=rng.choice([*EVENTS, "none", "none", "none"]),
        victim=thin if has_spare else 0,
        at_s=rng.randrange(5, 50),
        for_s=rng.choice([1, 3, 8, 20]),
        barrier_s=rng.choice([3, 10, 10]),
        is_near=rng.random() < 0.25,
        writers=rng.choice([0, 1, 7, 7, 7]),
        transfer="none" if seed % 2 else TRANSFERS[seed // 2 % len(TRANSFERS)],
    )


class Figures(NamedTuple):
    """What the healthy sites have felt of a scene."""

    wait_s: float
    """The longest small write or read."""
    at_s: int
    """The time from the start of the load until that call began."""
    not_ready_s: int
    """The most seconds for which one of them was not ready."""
    catch_up_s: int
    """The time from the end of the load until every site had all writes, and served again."""
    transfer_s: float
    """The time until the replica of a transfer had caught up, and served."""
    lag_s: float
    """The age of the oldest write of a healthy site that the read replica of a transfer lacked when the load ended."""


class Tally(Counts):
    """As `Counts`, with reads that change nothing, and with a snapshot that is longer by `filler_bytes`."""

    def __init__(self, filler_bytes: int = 0) -> None:
        super().__init__()
        self._filler_bytes = filler_bytes

    def save(self) -> list[bytes]:
        return [*super().save(), filler(self._filler_bytes)]

    def apply(self, command: bytes) -> bytes:
        return super().apply(command) if command else b""


class _Play:
    def __init__(self, scene: Scene, cluster: VirtualCluster[Counts], names: list[str], nursery: trio.Nursery) -> None:
        self.scene = scene
        self.cluster = cluster
        self.names = names
        self.nursery = nursery
        self.thin = names[: scene.thin]
        self.victim = names[scene.victim]
        struck = [self.victim] if scene.event in FAULTS else []
        self.copier = {"none": "", "read replica": "R"}.get(scene.transfer, names[-2])
        """The replica that makes the transfer."""
        self.places = [*names, *["R"] * (self.copier == "R")]
        self.healthy = [name for name in names if name not in (*self.thin, *struck, self.copier)]
        self.acknowledged: dict[str, float] = {}
        """For each write that has a result, the time of that result."""
        self.transfer_s = math.inf if self.copier else 0.0
        self.has_copied = trio.Event()
        self.waits: list[tuple[float, float]] = []
        """For each timed call that has ended, its length and its beginning."""
        self.since_s: dict[str, float] = {}
        """For each site, the beginning of its open timed call."""
        self.not_ready_s = dict.fromkeys(self.healthy, 0)
        self._numbers = itertools.count()

    def shape(self, places: list[str]) -> None:
        """Give the links between these places their delays and rates."""
        for pair in itertools.combinations(places, 2):
            delay_us = random.Random(f"{self.scene.seed} {pair}").randrange(10_000, 110_000)
            is_thin = bool(set(pair) & set(self.thin))
            is_near = is_thin and (self.scene.is_near or self.copier in pair)
            for wire in self.cluster.network.wires(*pair):
                wire.delay_us = delay_us // 10 if is_near else delay_us
                wire.bytes_per_s = int((self.scene.mbit if is_thin else WIDE_MBIT) * MBIT)
                wire.window_bytes = self.scene.buffer_kb << 10 if is_thin else 1 << 22

    # -- the clients

    async def write(self, name: str, key: bytes | None, size_bytes: int = 0) -> bool:
        """Write once, to a new key if `key` is empty. Return True if the write was acknowledged."""
        if (replica := self.cluster.replicas.get(name)) is None:
            return False
        text = f"{name}{next(self._numbers)}"
        keys = {} if key is None else {"writes": [key or text.encode()]}
        if has_result := await succeeds(replica.propose(filler(size_bytes, text.encode()), **keys)):
            self.acknowledged[text] = trio.current_time()
        return has_result

    async def read(self, name: str, key: bytes) -> bool:
        return name in self.cluster.replicas and await succeeds(self.cluster.replicas[name].read(b"", reads=[key]))

    async def time(self, name: str, call: Callable[[str, bytes], Awaitable[bool]]) -> None:
        """Repeat a call on the site's key until it succeeds."""
        key = b"hot" if self.scene.is_hot and name not in self.thin else name.encode()
        began_s = self.since_s[name] = trio.current_time()
        while not await call(name, key):  # noqa: ASYNC110 (a client's retries)
            await trio.sleep(0.2)
        del self.since_s[name]
        if name in self.healthy:
            self.waits.append((trio.current_time() - began_s, began_s))

    async def use(self, name: str) -> None:
        await trio.sleep(random.Random(name).random())
        is_writer = name not in self.healthy[self.scene.writers :]
        while True:
            if is_writer:
                await self.time(name, self.write)
            if self.scene.has_reads or not is_writer:
                await self.time(name, self.read)
            await trio.sleep(0.3 if self.scene.is_hot else 1)

    async def stream(self, name: str, size_bytes: int, every_s: float) -> None:
        """Write to new keys at this pace, without waiting for the results."""
        while True:
            self.nursery.start_soon(self.write, name, b"", size_bytes)
            await trio.sleep(every_s)

    async def conflict(self) -> None:
        while self.scene.barrier != "none":
            await trio.sleep(self.scene.barrier_s)
            if self.scene.barrier == "keyless":
                await self.write(self.names[-1], None)
            else:
                await succeeds(self.operator.snapshot(fresh=True))

    async def watch(self) -> None:
        """Count the seconds in which healthy sites are not ready."""
        while True:
            await trio.sleep(1)
            for name in self.healthy:
                self.not_ready_s[name] += not self.cluster.replicas[name].status()["ready"]

    async def reopen(self) -> None:
        """Open a replica again when it has fetched a snapshot, as its program does."""
        while True:
            await trio.sleep(0.2)
            for name, failure in list(self.cluster.failures.items()):
                if isinstance(failure, epaxos.StateFetched):
                    del self.cluster.failures[name]
                    self.cluster.launch(name, read_replica=name == "R")

    # -- the transfer

    async def prepare(self) -> None:
        """Give the copier much to copy, while all links are still wide."""
        transfer = self.scene.transfer
        if transfer == "read replica":
            self.cluster.add("R")
        else:
            await self.cluster.stop(self.copier)
        for _ in range(THIN_TRANSFER_S * (transfer == "pulls")):
            await self.write(self.names[-1], b"", int(self.scene.mbit * MBIT))
        if transfer in ("pulls", "fetches"):
            await self.operator.local_reads(["missed keys"], at=[self.names[-1]])
        for _ in range({"pulls": 0, "fetches": 3}.get(transfer, 1)):
            await self.write(self.names[-1], b"")
            await self.operator.snapshot(fresh=True)
            await trio.sleep(3)

    async def copy(self) -> None:
        """Start the copier, and time it until it has all earlier writes. A voter must also complete a write."""
        transfer = self.scene.transfer
        began_s = trio.current_time()
        due = set(self.acknowledged)
        if transfer == "new disk":
            self.cluster.disks[self.copier] = VirtualDisk()
        self.cluster.launch(self.copier, join=transfer == "new disk", read_replica=transfer == "read replica")
        await trio.sleep(0.1)
        while not due <= self.cluster.machines[self.copier].counts.keys():  # noqa: ASYNC110
            await trio.sleep(0.1)
        if transfer == "new disk":
            await self.operator.replace_member(self.copier)
        while transfer != "read replica" and not await self.write(self.copier, b""):  # noqa: ASYNC110
            await trio.sleep(0.1)
        self.transfer_s = trio.current_time() - began_s
        self.has_copied.set()

    def lag_s(self) -> float:
        if self.copier != "R":
            return 0
        counts = self.cluster.machines["R"].counts
        lacking_s = [at_s for text, at_s in self.acknowledged.items() if text[0] in self.healthy and text not in counts]
        return trio.current_time() - min(lacking_s, default=trio.current_time())

    # -- the second event

    @property
    def operator(self) -> epaxos.Replica:
        return self.cluster.replicas[self.names[-1]]

    async def disturb(self) -> None:
        await trio.sleep(self.scene.at_s)
        if self.scene.event in (*FAULTS, "loss"):
            await self._fail()
        else:
            with suppress(epaxos.EpaxosError):  # a change may be refused while a voter lags
                await self._operate()

    async def _fail(self) -> None:
        scene, network = self.scene, self.cluster.network
        peers = [name for name in self.names if name != self.victim]
        every = [wire for peer in peers for wire in network.wires(peer, self.victim)]
        stalled = {
            "crash": every,
            "freeze": every,
            "one way": [network.wire(peers[-1], self.victim)],
            "bridge": network.wires(peers[-1], self.victim),
        }
        for wire in stalled.get(scene.event, ()):
            wire.stall()
        if scene.event == "crash":  # a power cut: the peers are told nothing
            await self.cluster.stop(self.victim, cancel=True)
        for _ in range(scene.for_s):
            for wire in network.wires() if scene.event == "loss" else ():  # TCP at 1 % loss (Mathis et al.)
                wire.bytes_per_s = min(wire.bytes_per_s, 1_448 * 12 * 500_000 // wire.delay_us * 4)
            for peer in peers if scene.event == "flap" else ():
                network.reset(self.victim, peer)
            await trio.sleep(1)
        self.shape(self.places)
        for peer in peers if scene.event == "crash" else ():
            network.reset(self.victim, peer)
        network.heal()
        if scene.event == "crash":
            await self.cluster.start(self.victim)

    async def _operate(self) -> None:
        event = self.scene.event
        if event in ("voter", "read replica"):
            self.cluster.add("N")
            self.shape([*self.places, "N"])
            self.cluster.launch("N", **{"join" if event == "voter" else "read_replica": True})
        if event == "voter":
            await self.operator.add_members("N")
        elif event == "backup":
            with tempfile.TemporaryDirectory() as folder:
                await self.operator.backup(f"{folder}/backup")
        elif event == "new epoch":
            await self.operator.local_reads(["other keys"])
        elif event == "switch":
            await self.operator.switch_protocol("raft")
            await trio.sleep(self.scene.for_s)
            await self.operator.switch_protocol("epaxos")

    # -- the whole

    async def load(self) -> None:
        scene = self.scene
        wide = self.names[scene.thin :]
        loaded = {"healthy": wide, "last": wide[-1:], "thin": self.thin, "all": self.names}[scene.loaded]
        every_s = scene.kb * 1_000 / (scene.excess * scene.mbit * MBIT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.conflict)
            for name in loaded:
                nursery.start_soon(self.stream, name, scene.kb * 1_000, every_s)
            for name in self.thin if scene.is_busy else ():
                nursery.start_soon(self.stream, name, 0, 0.5)
            await trio.sleep(scene.load_s)
            nursery.cancel_scope.cancel()

    async def catch_up(self) -> None:
        """Return once every site has all acknowledged writes, and has completed a write of its own."""
        due = set(self.acknowledged)
        for name in self.names:
            while not (due <= self.cluster.machines[name].counts.keys() and await self.write(name, b"")):  # noqa: ASYNC110
                await trio.sleep(1)


async def play(scene: Scene) -> Figures:
    """Play a scene. Asserts that the thin sites catch up, and that each acknowledged write is applied once."""
    has_state = scene.transfer not in ("none", "pulls")
    machine = partial(Tally, int(THIN_TRANSFER_S * scene.mbit * MBIT) * has_state)
    limits = {"log_bytes": 0, "away_bytes": 0} if scene.transfer == "fetches" else {}
    async with regions("epaxos", scene.sites, machine=machine, within_s=3_000, **limits) as (cluster, names):
        async with trio.open_nursery() as nursery:
            run = _Play(scene, cluster, names, nursery)
            if run.copier:
                await run.prepare()
            run.shape(run.places)
            await trio.sleep(5)
            nursery.start_soon(run.reopen)
            if run.copier:
                nursery.start_soon(run.copy)
            for name in names:
                nursery.start_soon(run.use, name)
            nursery.start_soon(run.watch)
            # Until a new disk votes, the others may be no healthy majority. Leases are granted only to running voters.
            if run.copier and (scene.transfer == "new disk" or scene.event == "leases"):
                await run.has_copied.wait()
            if scene.event == "leases":
                await run.operator.local_reads([""])
            nursery.start_soon(run.disturb)
            began_s = trio.current_time()
            await run.load()
            lag_s = run.lag_s()
            # After a change of epoch, a thin site pulls the load of all sites through one link.
            with trio.move_on_after(scene.sites * scene.excess * scene.load_s) as scope:
                await run.catch_up()
            nursery.cancel_scope.cancel()
        now_s = trio.current_time()
    assert not scope.cancelled_caught, "a site has not caught up"
    assert not cluster.failures
    assert {times for name in names for text, times in cluster.machines[name].counts.items() if text != "first"} == {1}
    waiting = [(now_s - since_s, since_s) for name, since_s in run.since_s.items() if name in run.healthy]
    wait_s, since_s = max(run.waits + waiting)
    return Figures(
        wait_s=round(wait_s, 1),
        at_s=round(since_s - began_s),
        not_ready_s=max(run.not_ready_s.values()),
        catch_up_s=round(now_s - began_s - scene.load_s),
        transfer_s=round(run.transfer_s, 1),
        lag_s=round(lag_s, 1),
    )
