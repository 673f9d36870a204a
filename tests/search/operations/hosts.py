"""Virtual machines, and the processes that run on them."""

import io
import json
import math
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from epaxos.kv.machine import PyKv
from epaxos.node.config import Address
from epaxos.node.driver import Driver
from epaxos.storage.interface import Store, WriteBatch
from epaxos.testing.virtual.disk import VirtualDisk


class Release(NamedTuple):
    """The versions of the state machine in a program."""

    machine_version: int = 1
    snapshot_version: int = 1


@dataclass(eq=False)
class Host:
    """A machine with an address, a clock, memory and a disk. Its files are in a real folder."""

    number: int
    name: str = ""
    """The name of the replica that it is set up for."""
    flags: tuple[str, ...] = ()
    """The further arguments of its `epaxos replica`."""
    is_declared: bool = False
    """True if files declare it as a read replica."""
    ahead_s: float = 0.0
    """The error of its wall clock."""
    is_memory_full: bool = False
    clients_bytes: Callable[[], int] = int
    """Returns the memory that its replica uses for bad neighbours."""
    frozen_until_us: int = 0
    """The virtual time before which its replica makes no turn."""
    drive: VirtualDisk = field(default_factory=lambda: VirtualDisk(sync_us=5_000))
    """The speed and the free space of its disk."""
    capacity_bytes: int | None = None
    """The size of its disk, if its own records are to count against it."""
    rotten: set[bytes] = field(default_factory=set)
    """The keys of the records that fail their checksum, until they are written again."""
    on_write: Callable[[WriteBatch], object] | None = None
    """Gets each write batch that its replica writes."""
    on_dial: Callable[[Any, Process], object] | None = None
    """Gets each `Socket` that it opens, and the process at the other end."""
    release: Release = field(default_factory=Release)
    """The installed release of the program that embeds its replica."""
    started_version: int = 0
    """The `machine_version` of that program's last start in this cluster, or 0."""
    commits: list[tuple[bytes, bytes]] = field(default_factory=list)
    """The database of that program: the position and the state of each commit."""
    folder: Path = field(default_factory=Path.cwd)
    """The folder that has its files. A check may run inside a program that has changed its working directory."""
    replica: Process | None = None
    """The latest `epaxos replica`."""

    def __str__(self) -> str:
        return f"{self.name} on host{self.number}"

    @property
    def peer(self) -> Address:
        """The address for peers. No socket is ever opened for it."""
        return Address(f"127.0.7.{self.number}", 7400)

    @property
    def client(self) -> Address:
        """The address for clients."""
        return Address(self.peer.host, 6379)

    @property
    def file(self) -> Path:
        """The path of its configuration."""
        return Path(f"host{self.number}.toml")

    @property
    def data(self) -> Path:
        """The path of its data directory."""
        return Path(f"host{self.number}")

    @property
    def identity(self) -> dict[str, Any]:
        """The identity in its data directory, or nothing."""
        path = self.folder / self.data / "identity"
        return dict(json.loads(path.read_bytes())) if path.exists() else {}

    @property
    def disk(self) -> str:
        """The id of its data directory, or an empty text."""
        return str(self.identity.get("disk", ""))

    @property
    def has_met(self) -> bool:
        """True if its data directory has met a peer."""
        return bool(self.identity.get("peers"))

    @property
    def is_running(self) -> bool:
        """True while its replica runs."""
        return self.replica is not None and not (self.replica.is_killed or self.replica.ended.is_set())


class Process:
    """One run of a command line. `on_stderr` gets each text that it writes there."""

    def __init__(self, host: Host, on_stderr: Callable[[str], object] | None = None) -> None:
        self.host = host
        self.on_stderr = on_stderr
        self.stdout, self.stderr = io.StringIO(), io.StringIO()
        self.code: int | None = None
        """The exit code. A process that runs or was killed has none."""
        self.may_fail = False
        """True if a replica has a reason to exit by itself."""
        self.machine: PyKv | None = None
        """The latest state machine of a replica."""
        self.handle: Any = None
        """The replicated object or the `Replica` of a program, once it serves."""
        self.store: Store | None = None
        """The latest records of a replica."""
        self.driver: Driver | None = None
        """The driver of a replica, while it makes turns."""
        self.has_threads = True
        """False while the system refuses it any further thread."""
        self.is_killed = False
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.at_exit: list[Callable[[], object]] = []
        """The work of the kernel at its end, such as closing sockets."""
        self.signal, self.signals = trio.open_memory_channel[int](math.inf)

    def kill(self) -> None:
        """End the process as a power cut does: it sends and stores nothing more."""
        if not (self.is_killed or self.ended.is_set()):
            self.is_killed = True
            for release in self.at_exit:
                release()
            self.scope.cancel()

    @property
    def result(self) -> Any:
        """The output of a command with `--json`."""
        return json.loads(self.stdout.getvalue().splitlines()[-1])

    @property
    def last_words(self) -> str:
        """The last line on stderr."""
        return self.stderr.getvalue().rstrip().rpartition("\n")[2]


PROCESS: Final = ContextVar[Process]("process")
"""The process that the current task belongs to."""
