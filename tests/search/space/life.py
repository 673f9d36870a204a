"""One seed: a cluster writes more than its disks hold, something happens meanwhile, and the operator responds."""

import contextlib
import random
from collections import Counter
from typing import NamedTuple

import trio

import epaxos
from epaxos.engine.snapshot.backups import Pin, Unpin
from epaxos.runtime.clock import now_us
from epaxos.storage.wal_store import LOG_BYTES
from epaxos.testing.virtual.cluster import open_cluster
from tests.search.space.disks import MIB, WAL_BYTES, SmallDisk
from tests.search.space.machines import MACHINES

KIB = 1 << 10
CHECKPOINT_BYTES = MIB
AWAY_BYTES = 6 * MIB
RATE_BYTES = 2 * MIB
"""What the clients write in a second. That is half of the smaller reserve, like 256 MiB of the default one."""
NOISE = random.Random(0).randbytes(MIB)
BACKUP = -7
"""The owner of the pins of a backup."""

EVENTS = ("none", "away", "new disk", "stalled backup", "switch", "restarts", "save fails", "growth")
OUTGROWS = ("save fails", "growth")
"""The events after which no disk is large enough."""


class Case(NamedTuple):
    """The conditions of a seed."""

    protocol: str
    voters: int
    machine: str
    disk: str
    sizes: str
    event: str
    state_mib: int
    log_mib: int

    @classmethod
    def of(cls, seed):
        draw = random.Random(f"case {seed}")
        event = EVENTS[seed % len(EVENTS)]
        machines = {"save fails": ["own", "spooled"], "growth": ["store", "store", "own", "spooled"]}
        machine = draw.choice(machines.get(event, [*MACHINES, "log"]))
        voters = 3 if event in ("away", "new disk") else draw.choice([1, 1, 1, 1, 1, 3])
        return cls(
            protocol=draw.choice(["epaxos", "epaxos", "epaxos", "raft", "raft", "paxos", "vr", "zab"]),
            voters=voters,
            machine=machine,
            disk=draw.choice(["manual", "manual", "smaller"]),
            sizes=draw.choice(["even", "mixed", "rising"]),
            event=event,
            state_mib=0 if machine == "log" else draw.choice([1, 5] if voters > 1 else [1, 5, 10]),
            log_mib=draw.choice([24] if machine == "log" else [1, 1, 1, 16]),
        )

    @property
    def reserve_bytes(self):
        """A small reserve leaves the formula little slack. But disks that are bound to fill up get the least that
        `epaxos config check` advises: their snapshots use half of it, and the write-ahead log must grow in the rest."""
        return (16 if self.event in OUTGROWS else 4) * MIB

    def stored_bytes(self, retained_bytes):
        """Return the manual's 2 S + 2 I + R."""
        state_bytes = self.state_mib * MIB
        return 2 * state_bytes + 2 * max(state_bytes, CHECKPOINT_BYTES) + retained_bytes

    def manual_bytes(self, retained_bytes):
        """Return the size of a disk by docs/how-to/size-a-cluster.md."""
        factor = 2 if self.sizes == "rising" else 1.25
        spool_bytes = self.state_mib * MIB if self.machine == "spooled" else 0
        return int(factor * self.stored_bytes(retained_bytes)) + spool_bytes + 2 * self.reserve_bytes + WAL_BYTES


class Broken(Exception):
    """A check has failed. The text begins with its name."""


class Life:
    """The cluster of one seed, its clients and its operator."""

    def __init__(self, seed, case, kind):
        self.case = case
        self.outcomes = Counter()
        self.steps = []
        """What the operator had to do."""
        self._seed = seed
        self._kind = kind
        self._draw = random.Random(seed)
        self._machine = MACHINES[case.machine]()
        self._names = ("CA", "VA", "IR")[: case.voters]
        self._limits = {
            "checkpoint_bytes": CHECKPOINT_BYTES,
            "away_bytes": AWAY_BYTES,
            "reserve_bytes": case.reserve_bytes,
        }
        self._limits |= {"log_bytes": case.log_mib * MIB, "snapshot_step_bytes": 32 * KIB, "retry_ms": 100}
        self._retained_bytes = max(case.log_mib * MIB, AWAY_BYTES)
        self._size_bytes = case.manual_bytes(self._retained_bytes)
        if case.disk == "smaller":  # the state and its snapshots still fit, beside a short log
            least_bytes = case.manual_bytes(MIB)
            self._size_bytes = self._draw.randrange(least_bytes, (least_bytes + self._size_bytes) // 2)
        if case.disk == "smaller" and case.event not in OUTGROWS:
            # Once LMDB's file has filled the disk, the write-ahead log can grow only into the reserve.
            self._size_bytes += WAL_BYTES - LOG_BYTES
            self._limits["reserve_bytes"] += WAL_BYTES - LOG_BYTES
        self._reserve_bytes = min(self._limits["reserve_bytes"], self._size_bytes // 4)
        self._disks = []
        self._served = set()
        """The replicas that ran at the last look."""
        self._written_bytes = 0
        self._values = {}
        """Key -> the last acknowledged write, as its number and its size. The oldest comes first."""
        self._unsure = set()
        """The keys of writes whose outcome is unknown."""
        self._pinned = 0
        """The checkpoint that a stalled backup reads, or 0."""

    @property
    def factor(self):
        """The largest file of LMDB, for each byte that the manual expects in it."""
        return max(disk.file_bytes for disk in self._disks) / self.case.stored_bytes(self._retained_bytes)

    async def run(self):
        """Raises Broken."""
        try:
            async with open_cluster(self._config(), self._machine.make, seed=self._seed) as self._cluster:
                self._cluster.network.delay(us=50_000)
                for name in self._names:
                    self._give_disk(name)
                await self._start()
                await self._live()
        except* Broken as group:
            raise group.exceptions[0] from None
        except* epaxos.Rejected as group:
            raise Broken(f"room: a change is refused: {group.exceptions[0]}") from None
        finally:
            for disk in self._disks:
                disk.remove()

    async def _live(self):
        case = self.case
        total_bytes = self._size_bytes * 5 // 4
        before_bytes = total_bytes // 5
        if case.event in ("switch", "new disk") and case.disk == "manual":  # the epoch ends with its whole log retained
            before_bytes = case.log_mib * MIB
        await self._load(before_bytes)
        await self._begin_event()
        is_serving = await self._load(total_bytes - before_bytes, grows=case.event == "growth")
        if not is_serving and not self.outcomes["no_room"]:
            raise Broken("reserve: writes fail, and none was refused for lack of space")
        await self._end_event()
        if case.disk == "manual" and case.event not in OUTGROWS and self.outcomes["no_room"]:
            raise Broken("room: a disk of the manual's size has refused a write")
        if self.outcomes["no_room"]:
            await self._free_disks()
        await self._restart()
        await self._check_ledger()

    # -- the cluster

    def _config(self):
        text = f'cluster = "shop"\nprotocol = "{self.case.protocol}"\n'
        for at, name in enumerate(self._names, 1):
            text += f'[[replica]]\nname = "{name}"\npeer = "127.70.0.{at}:7400"\nclient = "127.70.0.{at}:7401"\n'
        limits = "".join(f"{key} = {value}\n" for key, value in self._limits.items())
        return epaxos.Config.parse(f"{text}[limits]\n{limits}")

    def _give_disk(self, name):
        self._disks.append(SmallDisk(self._size_bytes, self._kind))
        self._cluster.disks[name] = self._disks[-1]

    def _supervise(self):
        """Start a replica again that has ended because it fetched a snapshot. No other end is allowed."""
        for name, error in list(self._cluster.failures.items()):
            if not isinstance(error, epaxos.StateFetched):
                raise Broken(f"{'reserve' if name in self._served else 'start'}: {name} has stopped: {error}")
            del self._cluster.failures[name]
            self._cluster.launch(name)
        self._served = set(self._cluster.replicas)

    async def _start(self, *names):
        names = names or self._names
        self._served = set(self._cluster.replicas)
        for name in names:
            if name not in self._cluster.failures:  # `_supervise` judges the others
                self._cluster.launch(name)
        await self._until(lambda: self._served.issuperset(names), "start: a replica does not serve")
        await trio.sleep(0.5)

    async def _until(self, condition, otherwise):
        for _ in range(200):
            await trio.sleep(0.2)
            self._supervise()
            if condition():
                return
        raise Broken(otherwise)

    async def _restart(self, *names, **limits):
        await self._until(lambda: len(self._served) == len(self._names), "start: a replica does not serve")
        self._limits |= limits
        self._cluster.config = self._config()
        await self._cluster.stop(*names)
        await self._start(*names)

    # -- the clients

    async def _write(self, key, size_bytes):
        """Write at any replica, or delete with a size of 0. Return True if that was acknowledged."""
        self._supervise()
        replicas = self._cluster.replicas
        if self._pinned:
            replicas["CA"].dispatcher.driver.put(Pin(BACKUP, self._pinned))
        number = self.outcomes.total()
        try:
            await self._machine.write(replicas[self._draw.choice(sorted(replicas))], key, _value(number, size_bytes))
        except epaxos.Rejected as error:
            self.outcomes[error.reason] += 1
            return False
        except epaxos.Unknown:
            self.outcomes["unknown"] += 1
            self._unsure.add(key)
            return False
        self.outcomes["acknowledged"] += 1
        self._written_bytes += size_bytes
        self._values.pop(key, None)
        self._values[key] = number, size_bytes
        return True

    def _state_bytes(self):
        return sum(size_bytes for _, size_bytes in self._values.values())

    def _oldest_key(self):
        return next(key for key, (_, size_bytes) in self._values.items() if size_bytes)

    def _next_write(self, *, grows):
        """Return a key and a size. Unless the state `grows`, it stays within the plan."""
        if self.case.sizes == "even":
            size_bytes = 300 * KIB
        elif self.case.sizes == "mixed":
            size_bytes = int(2 ** self._draw.uniform(17, 19))
        elif self._written_bytes < self._size_bytes // 3:
            size_bytes = self._draw.randrange(80 * KIB, 240 * KIB)
        else:
            size_bytes = 480 * KIB
        excess_bytes = self._state_bytes() + size_bytes - self.case.state_mib * MIB
        if grows or self.case.machine == "log" or excess_bytes <= 0:
            return b"k%d" % self.outcomes.total(), size_bytes
        key = self._oldest_key()
        return key, size_bytes if self._values[key][1] >= excess_bytes else 0

    async def _load(self, size_bytes, *, grows=False, patience_s=4):
        """Write so much. Return False once no write has succeeded for `patience_s`."""
        until_bytes = self._written_bytes + size_bytes
        failures = 0
        while self._written_bytes < until_bytes and failures <= patience_s:
            if self.case.event == "restarts" and self._draw.random() < 0.02:
                await self._restart(self._draw.choice(self._names))
            key, value_bytes = self._next_write(grows=grows)
            began_s = trio.current_time()
            is_done = await self._write(key, value_bytes)
            failures = 0 if is_done else failures + 1
            await trio.sleep_until(began_s + (value_bytes / RATE_BYTES if is_done else 1))
        return not failures

    # -- the event

    async def _begin_event(self):
        event = self.case.event
        ca = self._cluster.replicas["CA"]
        if event in ("away", "new disk"):
            await self._cluster.stop("IR")
        if event == "new disk":
            self._give_disk("IR")
            self._cluster.launch("IR", join=True)
            await ca.replace_member("IR")
        elif event == "switch":
            await ca.switch_protocol("raft" if self.case.protocol == "epaxos" else "epaxos")
        elif event == "stalled backup":
            self._pinned = ca.status()["checkpoints"]["kept"]
        elif event == "save fails":
            self._machine.can_save = False

    async def _end_event(self):
        event = self.case.event
        if event == "away":
            await self._start("IR")
        elif event == "stalled backup":
            self._pinned = 0
            self._cluster.replicas["CA"].dispatcher.driver.put(Unpin(BACKUP))
        elif event == "save fails":
            self._machine.can_save = True
            await self._restart()

    # -- the operator

    async def _free_disks(self):
        """Follow docs/how-to/free-a-full-disk.md, without enlarging a disk. The cluster must then keep serving."""
        case = self.case
        if case.disk == "smaller" and case.log_mib > 1:
            self.steps.append("lower log_bytes")
            await self._restart(log_bytes=MIB)
        if case.event in OUTGROWS and self._left_bytes() - 2 * self._state_bytes() < self._reserve_bytes // 2:
            await self._delete_data()
        # A spool cannot use the pages that were freed. If its snapshots fail, that shows once the log has used them up.
        size_bytes = self._size_bytes if case.machine == "spooled" else self._size_bytes // 3
        if not await self._load(size_bytes, patience_s=40):
            raise Broken("return: the state fits, and the cluster takes no writes")

    async def _delete_data(self):
        """Make the state small enough for a snapshot within the reserve."""
        is_store = self.case.machine == "store"
        is_refused = not is_store or self._left_bytes() < self._reserve_bytes * 5 // 8
        if is_refused:
            self.steps.append("lower reserve_bytes")
            await self._restart(
                reserve_bytes=max(MIB, self._left_bytes() * 9 // 8) if is_store else self._reserve_bytes // 4
            )
        self.steps.append("delete data")
        began_us = now_us()
        while self._state_bytes() > self._reserve_bytes // 8:
            if not await self._write(self._oldest_key(), 0):
                await trio.sleep(1)
            if now_us() - began_us > 60_000_000:
                raise Broken("return: the operator cannot delete data")
        if is_store:
            await self._await_room()
        else:
            with contextlib.suppress(epaxos.EpaxosError):  # the writes that follow judge the outcome
                await self._cluster.replicas["CA"].snapshot(fresh=True)
        if is_refused:
            await self._restart(reserve_bytes=self._reserve_bytes)
        if is_refused and is_store:
            await self._await_room()

    async def _await_room(self):
        """Wait until no disk is full under the present reserve. Only a disk under pressure hurries to free pages."""
        reserve_bytes = min(self._limits["reserve_bytes"], self._reserve_bytes)
        await self._until(lambda: self._left_bytes() > reserve_bytes, "return: the disks stay full without data")

    def _left_bytes(self):
        return min(each.status()["disk"]["left_bytes"] for each in self._cluster.replicas.values())

    async def _check_ledger(self):
        """Every replica has every acknowledged write. A plain log has its newest ones, without a gap."""
        keys = [key for key in self._values if key not in self._unsure]
        for name in self._names:
            found = await self._read(name, keys)
            expected = keys
            if self.case.machine == "log":
                expected = keys[len(keys) - len(found.keys() & keys) :]
                retained_bytes = sum(self._values[key][1] for key in expected)
                # IR may have fetched its history, which is limited by its free space.
                if name == "CA" and retained_bytes < min(self._limits["log_bytes"], self._written_bytes) * 0.99:
                    raise Broken(f"ledger: {name} retains only {retained_bytes} bytes")
            if lost := [key for key in expected if found.get(key) != _value(*self._values[key])]:
                raise Broken(f"ledger: {name} lacks the write of {lost[0]}")

    async def _read(self, name, keys):
        for _ in range(30):
            self._supervise()
            with contextlib.suppress(KeyError, epaxos.Rejected, epaxos.Unknown):
                replica = self._cluster.replicas[name]
                await replica.barrier()
                await trio.sleep(0.2)  # until the last entries are durable
                return await self._machine.read(replica, keys)
            await trio.sleep(1)
        raise Broken(f"start: {name} answers no read")


def _value(number, size_bytes):
    return NOISE[number : number + size_bytes]
