"""The world of both loads. Their operator may bootstrap several clusters, so there is no single ledger."""

import json
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import combinations, count
from pathlib import Path
from typing import Any, NamedTuple

import trio

import epaxos
from epaxos.ids import MemberId
from epaxos.node.peers.roster import Roster
from tests.search.operations import objects
from tests.search.operations.cluster import Cluster
from tests.search.operations.commands import execute_replica
from tests.search.operations.embedded.life import handle_of
from tests.search.operations.first_write import watch_first_write
from tests.search.operations.hosts import PROCESS, Host, Process
from tests.search.operations.ledger import demand
from tests.search.operations.world import World


class Notes(epaxos.StateMachine):
    """Appends each command to a text, and returns the whole text."""

    text = b""

    def apply(self, command: bytes) -> bytes:
        """See `StateMachine`."""
        self.text += command
        return self.text

    def save(self) -> list[bytes]:
        """See `StateMachine`."""
        return [self.text]

    def load(self, chunks: Iterable[bytes]) -> None:
        """See `StateMachine`."""
        self.text = b"".join(chunks)


class Write(NamedTuple):
    """An acknowledged write."""

    note: bytes
    history: bytes
    cluster_id: str
    roster: Roster
    """The roster of the replica that has acknowledged it, which has the table of disks."""


class Sites(World):
    """The programs of one seed, their directories, and what their users were told."""

    def __init__(self, *arguments: Any, trace: bool) -> None:
        super().__init__(*arguments, trace=trace)
        self.voters: list[Host] = []
        self.machine_names: dict[Host, str] = {}
        self.unmounted: dict[Path, Host] = {}
        """The directories that are not in their place, oldest first, each with its host."""
        self.emptied: set[str] = set()
        """The disk ids of the directories that were deleted."""
        self.written: list[Write] = []
        self._numbers = count()

    async def _supervise(self, process: Process, words: Sequence[str], cluster: Cluster) -> None:
        host, mark = process.host, process.host.data / "unusable"
        machine = type("Notes", (Notes,), {"machine_name": self.machine_names.get(host, "notes")})
        was_marked, opening = mark.exists(), partial(epaxos.open_replica, machine=machine)
        await execute_replica(partial(objects.program, opening=opening), process, words)
        if process.code:
            self.tell(f"{host} exits with {process.code}  {process.last_words}")
            demand("by another disk" in process.last_words, f"a replica stops: {host}, with {process.last_words}")
            demand(process.handle or was_marked or not mark.exists(), f"a refused start marks its directory: {host}")

    async def restart(self, *hosts: Host) -> None:
        """Start or restart these hosts, and wait until they can have linked."""
        await self.stop(*hosts)
        for host in hosts:
            self.start(host)
            await trio.sleep(self.rng.choice([0, 0.2]))
        await trio.sleep(1)

    async def mount(self, host: Host, directory: Path | None) -> None:
        """Stop a host, and give it this directory or an empty one in the place of its own."""
        await self.stop(host)
        if host.data.exists():
            self.unmounted[aside := host.data.rename(self.new_path("volume"))] = host
            self.tell(f"$ mv {host.data} {aside}")
        if directory is not None:
            self.tell(f"$ mv {directory} {host.data}")
            del self.unmounted[directory]
            shutil.move(directory, host.data)

    def refusals(self, host: Host) -> list[str]:
        """Return the error with which a host has stopped, or else the refusals in its log."""
        assert host.replica is not None
        if host.replica.code:
            return [host.replica.last_words]
        lines = host.replica.stderr.getvalue().splitlines()
        return [json.loads(line)["text"] for line in lines if '"peer_refused"' in line]

    @property
    def ready(self) -> list[Host]:
        """The voters that call themselves ready."""
        drivers = {host: host.replica.driver for host in self.voters if host.replica and handle_of(host)}
        return [host for host, driver in drivers.items() if driver and not driver.readiness.why_not()]

    async def at(self, host: Host, call: Callable[[epaxos.Replica], Awaitable[Any]]) -> Any:
        """Let the program of a host that has been ready make a call. Return its result, or None after an error."""
        assert host.replica is not None
        before = PROCESS.set(host.replica)
        try:
            return await call(host.replica.handle)
        except epaxos.EpaxosError as error:
            self.tell(f"  at {host}: {error}")
            return None
        finally:
            PROCESS.reset(before)

    async def writes(self, host: Host) -> bool:
        """As `World.writes`."""
        if host not in self.ready or (roster := _roster(host)) is None:
            return False
        cluster_id = host.identity["cluster_id"]
        note = b"<note %d>" % next(self._numbers)
        async with watch_first_write(self, host):
            history = await self.at(host, lambda replica: replica.propose(note, writes=[b"notes"]))
        if history is not None:
            self.tell(f"{host} acknowledges {note.decode()}")
            self.written.append(Write(note, history, cluster_id, roster))
        return history is not None

    async def write_everywhere(self) -> bool:
        """Write at each voter that is ready, and return True if all voters have acknowledged."""
        return all([await self.writes(host) for host in self.voters])

    async def check(self) -> None:
        """Raise Violation unless linked replicas come to have one table, and each table has one history."""
        await self.must(self._have_links_one_table, "linked replicas have different tables of disks", within_s=3)
        for earlier, later in combinations(self.written, 2):
            are_apart = _disagree(earlier.roster.disks_by_member(), later.roster.disks_by_member())
            demand(
                later.history.startswith(earlier.history) or are_apart, f"one table has two histories: {later.note!r}"
            )

    async def _have_links_one_table(self) -> bool:
        for one, other in combinations(filter(None, map(_roster, self.hosts)), 2):
            if any(peer.is_linked and peer.disk == other.me.disk for peer in one.peers.values()):
                tables = one.disks_by_member(), other.disks_by_member()
                if _disagree(*tables) or (not (one.epoch or other.epoch) and tables[0] != tables[1]):
                    return False
        return True


def _roster(host: Host) -> Roster | None:
    return host.replica.driver.membership.roster if host.replica and host.replica.driver else None


def _disagree(one: Mapping[MemberId, str], other: Mapping[MemberId, str]) -> bool:
    return any(other.get(member, disk) != disk for member, disk in one.items())
