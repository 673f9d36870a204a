"""The world of the load `embedded`: each host runs a program around `open_replica`, which writes and reads."""

import json
import math
import random
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final

import trio

import epaxos
from epaxos.engine.snapshot.fetch import PARTS_MAX
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.node.driver import Driver
from epaxos.runtime.clock import now_us
from tests.search.operations import objects
from tests.search.operations.cluster import Cluster
from tests.search.operations.commands import Program, execute_replica
from tests.search.operations.embedded.lists import KEYS, Journal, Known, Listing, Lists, StoredLists
from tests.search.operations.first_write import watch_first_write
from tests.search.operations.hosts import PROCESS, Host, Process, Release
from tests.search.operations.ledger import demand
from tests.search.operations.world import DELAYS_US, World
from tests.support.filler import filler

Propose = Callable[..., Awaitable[bytes]]

SERVES_WITHIN_S: Final = 30
"""The time after the last fault within which every site must serve, and a change must be made."""
RECONNECTS_S: Final = 4
"""The time after the last fault from which a running read replica counts as connected."""
LOG_BYTES: Final = (0, 0, 4_000, 20_000, 150_000)
"""The limits of a machine that does not retain its whole log: nothing, or a few checkpoints' worth."""
NO_MACHINE: Final = "--no-machine"
"""The flag of a program that has lost the argument `machine`."""


class Life(World):
    """The programs of one seed, and what their operator and their users know."""

    def __init__(self, program: Program, seed: int, *arguments: Any, trace: bool) -> None:
        super().__init__(program, seed, *arguments, trace=trace)
        self.accidents = random.Random(f"accidents {seed}")
        """The choices of the cluster version, and of the damage during fetches."""
        self.machine = self.rng.choice([None, None, Lists, Lists, Lists, StoredLists, StoredLists])
        """The class of the state machine, or None for a plain log."""
        self._named = {"machine_name": "lists"} if self.rng.random() < 0.3 else {}
        self.reads_newer = self.noise.random() < 0.3
        self.prefixes = self.rng.choice([[]] * 8 + [["a"], [""]])
        """The prefixes that each program passes to `local_reads` at its start."""
        self.retains_log, self.troubled_s = self.machine is None or self.rng.random() < 0.35, -math.inf
        self.log_bytes = self.noise.choice(LOG_BYTES)
        self.release = Release(self.rng.choice([1, 1, 2]))
        """The newest release of the program."""
        self.permitted = 1
        """The highest `machine_version` to which the manual lets the cluster have switched."""
        self.voters: list[Host] = []
        self.away: list[Host] = []
        """The hosts that no repair starts."""
        self.only_reads = False
        """True while the programs and their callers make no write."""
        self.journal = Journal()
        self.saved: list[tuple[str, dict[str, Known]]] = []
        """The backups of the present history, oldest first, each with the items that it must have."""
        self.restored: list[int] = []
        """For each restore so far, the position of its backup in `saved`."""
        self.retained_from = 0
        """The latest checkpoint at which the history of a replica began before the last restore."""
        self.slow: dict[tuple[Host, str], float] = {}
        """The duration of the next call of a machine's method at a host."""
        self.fetches = Counter[Host]()
        """The number of snapshots that each host has fetched."""
        self.without_machine: set[Host] = set()
        """The hosts that have ever run without the machine."""
        self.was_damaged = False
        """True once a record of the log was damaged at any host."""
        self.page_bytes = INTERNAL_LIMITS.history_page_bytes
        """The size of a page of the log, at all replicas."""
        self.shrunk_by = 1
        """The factor by which the bounds of `bounds.py` are smaller than those that ship."""
        self.sent_bytes = 0
        """The size of all commands and results that were filled to a size, and not rejected."""
        self._sources: dict[str, str] = {}
        """The source that a voter's log advises for each late site."""

    # ------------------------------------------------------------------------------------------------------- programs

    def set_up(self, name: str = "", *flags: str) -> Host:
        """Return a new host with the newest release."""
        host = self.new_host(name)
        host.flags, host.release = flags, self.release
        host.drive.backlog_bytes_max //= self.shrunk_by
        host.file.write_text(self.config([*self.voters, host], self.cluster.id))
        self.cluster.hosts.append(host)
        return host

    @property
    def readers(self) -> list[Host]:
        """The hosts of read replicas."""
        return [host for host in self.cluster.hosts if "--read-replica" in host.flags]

    def permit(self, voters: Sequence[Host] = ()) -> None:
        """Update `permitted`. A switch needs every voter and connected read replica, and a new cluster a majority."""
        versions = sorted(host.started_version for host in voters or self.voters)
        is_quiet = not self.troubles and trio.current_time() > self.troubled_s + RECONNECTS_S
        connected = [host.started_version for host in self.readers if is_quiet and handle_of(host)]
        lowest = min(versions + connected) if self.journal.known else versions[(len(versions) - 1) // 2]
        self.permitted = max(self.permitted, lowest)

    def _opening(self, process: Process) -> Callable[..., Any]:
        """Return the function with which a program opens its replica."""
        host, release, options = process.host, process.host.release, dict[str, Any](admin=True)
        options["clients"] = self.machine is None
        if self.machine is not None and not process.may_fail:
            self.tell(f"  with {release}")
            on_work = staticmethod(partial(self._work, host))
            traits = {"on_work": on_work, "loads_snapshot_version": 1000 * self.reads_newer}
            options["machine"] = type("Lists", (self.machine,), release._asdict() | self._named | traits)
            host.started_version = release.machine_version
        return partial(epaxos.open_replica, **options)

    async def _supervise(self, process: Process, words: Sequence[str], cluster: Cluster) -> None:
        host, release = process.host, process.host.release
        process.may_fail = NO_MACHINE in words
        if process.may_fail:
            self.without_machine.add(host)
        program = partial(objects.program, opening=self._opening(process), work=self._use)
        self.permit()
        await execute_replica(program, process, [word for word in words if word != NO_MACHINE])
        if process.code:
            self.tell(f"{host} exits with {process.code}  {process.last_words}")
            is_outdated = release.machine_version < self.permitted and "machine_version" in process.last_words
            if "which is of newer code" in process.last_words:
                is_outdated = True
                self._give_newest_format(host)
            demand(process.may_fail or is_outdated, f"a healthy replica stops: {host}, with {process.last_words}")
        self.permit()

    def on_event(self, host: Host, line: str) -> None:
        """As `World.on_event`. The operator reads the warnings."""
        super().on_event(host, line)
        self.fetches[host] += "state_fetched" in line
        if "change_postponed" in line and (advice := re.search(r"Restart (\w+) with .*--from (\w+)", line)):
            self._sources[advice[1]] = advice[2]

    def _give_newest_format(self, host: Host) -> None:
        """Follow the advice of a replica that cannot read its snapshot."""
        self.tell(f"{host} cannot read its snapshot, and gets newer code")
        demand(not self.reads_newer, f"code that reads every format is called too old: at {host}")
        host.release = host.release._replace(snapshot_version=self.release.snapshot_version)

    async def _use(self) -> None:
        """The block of a program. At a voter it makes its first call at once."""
        process = PROCESS.get()
        if not (process.may_fail or process.host in self.readers):
            with suppress(epaxos.Rejected, epaxos.Unknown):
                await process.handle.local_reads(self.prefixes) if self.prefixes else None
            has_written = False
            while not self.is_calm:
                if self.noise.randrange(3) < 2 and not self.only_reads:
                    async with nullcontext() if has_written else self._watch_first_write(process.host):
                        has_written |= await self.at(process.host, self.write) is True
                else:
                    await self.at(process.host, self.read)
                await trio.sleep(self.noise.choice([0.02, 1, 4, 12]) * self.noise.random())
        await trio.sleep_forever()

    def _watch_first_write(self, host: Host) -> AbstractAsyncContextManager[None]:
        return watch_first_write(self, host)

    def has_switched(self, replica: epaxos.Replica) -> bool:
        """True if the newest release is in force at a replica."""
        return not self.machine or replica.version_in_force == self.release.machine_version

    async def at(self, host: Host, call: Callable[[epaxos.Replica], Awaitable[Any]], within_s: float = 30) -> Any:
        """Let the program of a host make a call. Return its result, or the error of the library."""
        if host.replica is None or (replica := handle_of(host)) is None:
            return epaxos.Rejected("closed", "the block of the program has not begun")
        before = PROCESS.set(host.replica)
        try:
            with trio.move_on_after(within_s):
                await trio.lowlevel.checkpoint()  # a frozen program makes no call
                return await call(replica)
            return epaxos.Unknown(f"no answer within {within_s} s")
        except epaxos.EpaxosError as error:
            return error
        finally:
            PROCESS.reset(before)

    async def write(self, replica: epaxos.Replica, size_bytes: int = 0, propose: Propose | None = None) -> bool:
        """Append a new item to some key, and return True. The command is filled to that size. Raises as `propose`.

        By default it calls `replica.propose`, with `retry_s` for every third item.
        """
        if propose is None:
            propose = partial(replica.propose, retry_s=25 if len(self.journal.sent) % 3 == 2 else None)
        return await self._write_by(propose, size_bytes)

    async def write_at_worker(self, worker: Any) -> bool:
        """As `write`, through a handle of `connect`."""

        async def append(command: bytes, *, writes: list[bytes]) -> bytes:
            await worker.append(command, key=writes[0])
            return b""

        return await self._write_by(append, 0)

    async def _write_by(self, propose: Propose, size_bytes: int) -> bool:
        journal, key = self.journal, self.noise.choice(KEYS)
        item = journal.new_item(key)
        self.sent_bytes += size_bytes
        after = next(reversed(journal.due(key)), "")
        try:
            result = (await propose(filler(size_bytes, item.encode()), writes=[key.encode()])).decode()  # as `append`
        except epaxos.Rejected:
            check_alive()
            journal.rejected.add(item)
            self.sent_bytes -= size_bytes
            raise
        check_alive()
        journal.known[item] = Known(result, after)
        demand(not result or int(result.split()[1]) <= self.permitted, f"a version switches too early: for {item}")
        return True

    async def write_list(self, replica: epaxos.Replica, sizes: Sequence[int], retry_s: float | None) -> bool:
        """Append one item for each size of a result, in one call, and return True. Raises as `propose_many`."""
        journal = self.journal
        items = [journal.new_item(self.noise.choice(KEYS)) for _ in sizes]
        commands = [(f"{item}+{size}".encode(), [item[0].encode()]) for item, size in zip(items, sizes, strict=True)]
        self.sent_bytes += sum(sizes)
        results = await replica.propose_many(commands, retry_s=retry_s)
        check_alive()
        for item, size_bytes, result in zip(items, sizes, results, strict=True):
            demand(len(result) >= size_bytes, f"a result is cut: that of {item}")
            known = journal.known.setdefault(item, Known(result.rstrip().decode(), ""))
            demand(known.result == result.rstrip().decode(), f"a write had another result: {item} in a list")
        return True

    async def read_through_the_log(self, replica: epaxos.Replica, size_bytes: int) -> None:
        """Make a read of this size that takes a place in the log."""
        await replica.read(filler(size_bytes, KEYS[0].encode()), reads=[key.encode() for key in KEYS])

    async def listing(self, replica: epaxos.Replica, key: str, *, stale: bool = False) -> Listing:
        """Return the items of a key. A plain log is read to its end."""
        if self.machine is None:
            return [(self.journal.item_of(entry), "") async for entry in replica.log(key=key.encode(), follow=False)]
        if self.noise.random() < 0.5 and not PROCESS.get().may_fail:  # without the machine, a function is a TypeError
            return await replica.read(partial(Lists.listing, key=key), reads=[key.encode()], stale=stale)
        answer = await replica.read(key.encode(), reads=[key.encode()], stale=stale)
        demand(answer, f"a read is answered without the machine: at {replica.name}")
        return [(item, result) for item, result in json.loads(answer)]

    async def read(self, replica: epaxos.Replica, key: str = "") -> bool:
        """Read a key, check the answer, and return True. Raises as `Replica.read`."""
        due = self.journal.due(key := key or self.noise.choice(KEYS))
        listing = await self.listing(replica, key)
        check_alive()
        self.journal.check(listing, due, replica.name)
        return True

    # --------------------------------------------------------------------------------------------------------- faults

    def _work(self, host: Host, method: str) -> None:
        if (host, method) in self.slow and host.is_running and not host.frozen_until_us:
            self.freeze(host, self.slow.pop((host, method)), method)

    def freeze(self, host: Host, seconds: float, cause: str) -> None:
        """Stall the whole program of a host."""
        self.tell(f"{host} stalls for {seconds} s: {cause}")
        self.troubled_s = max(self.troubled_s, trio.current_time() + seconds)
        self.network.agenda.freeze(host, max(host.frozen_until_us, now_us() + round(seconds * 1e6)))
        self.permit()

    def trouble(self, kind: str, hosts: Sequence[Host], heal: Callable[[], object]) -> None:
        """As `World.trouble`. A stall may end later than this fault begins."""
        stalled_s = self.troubled_s
        super().trouble(kind, hosts, heal)
        self.troubled_s = max(self.troubled_s, stalled_s)
        self.permit()

    async def stop(self, *hosts: Host, cut_share: float = 0.5) -> None:
        """As `World.stop`. The next run of a program is not slow."""
        self.slow = {call: seconds for call, seconds in self.slow.items() if call[0] not in hosts}
        await super().stop(*hosts, cut_share=cut_share)

    def kill(self, host: Host) -> None:
        """As `World.kill`. The database may lose its last commits."""
        if host.is_running:
            del host.commits[max(0, len(host.commits) - self.noise.choice([0, 0, 1, 5, 10**6])) :]
        super().kill(host)
        self.network.agenda.thaw(host)

    def wipe(self, host: Host) -> None:
        """As `World.wipe`, with the database."""
        host.commits.clear()
        super().wipe(host)

    async def repair(self, spared: Sequence[Host]) -> None:
        """End the faults and start the programs of all but the `spared` hosts. Outdated code is updated first."""
        spared = [*spared, *self.away]
        if troubles := [each for each in self.troubles if each.hosts[0] not in spared]:
            self.troubled_s = max(self.troubled_s, trio.current_time())
            self.heal(troubles)
        for host in [host for host in self.voters if host.name in self._sources and host not in spared]:
            source = self._sources.pop(host.name)
            if not handle_of(host) and "--from" not in host.flags:
                host.flags = (*host.flags, "--from", source)
                await self.stop(host)
        for host in [host for host in self.cluster.hosts if not host.is_running and host not in spared]:
            await self.stop(host)  # a process that was killed may still hold the directory
            host.release = self.release if host.release.machine_version < self.permitted else host.release
            self.start(host)

    async def until(self, attempt: Callable[[], Awaitable[object]], otherwise: str, *spared: Host) -> None:
        """Repair, and repeat an attempt until it returns True. Raises Violation long after the last fault."""
        began_s = trio.current_time()
        within_s = SERVES_WITHIN_S + self._fetch_s  # fixed here, since the attempts themselves may write
        while True:
            await self.repair(spared)
            if (found := await attempt()) is True:
                return
            demand(trio.current_time() < max(began_s, self.troubled_s) + within_s, f"{otherwise}: {found}")
            await trio.sleep_until(max(trio.current_time() + 0.25, self.troubled_s))

    @property
    def _fetch_s(self) -> float:
        """The time to fetch the whole log, at `PARTS_MAX` parts a round trip. Only tiny pages make it long."""
        round_trips = self.sent_bytes // (self.page_bytes * PARTS_MAX)
        return round_trips * 2 * max(DELAYS_US) / 1e6

    async def must_serve(self, *spared: Host) -> None:
        """Repair, and return once each voter has taken a write. The `spared` hosts are left as they are."""
        for host in [host for host in self.voters if host not in (*spared, *self.away)]:
            await self.until(partial(self.at, host, self.write), f"a site does not serve: {host}", *spared)


def handle_of(host: Host) -> epaxos.Replica | None:
    """Return the replica of a host, if the block of its program has begun."""
    return host.replica.handle if host.replica is not None and host.is_running else None


def driver_of(replica: epaxos.Replica | None) -> Driver | None:
    """Return the driver of a replica, while it makes turns."""
    driver = None if replica is None else replica.dispatcher.attached
    return None if driver is None or driver.is_closed else driver


def check_alive() -> None:
    """Raise Unknown in a program that was killed: no user learns what it sees while it unwinds."""
    if PROCESS.get().is_killed:
        raise epaxos.Unknown("the program was killed")
