"""The inside of a machine whose power is cut: replicas on its disk, and clients that report every answer.

The init script of `powercut` runs this as the machine's only program. It writes these lines to the console:

    recover SITES KEY NUMBER  the value of a counter in the backup that `recover` makes of a majority of the directories
    majority SITES KEY NUMBER the value while only that majority runs; it is another one at each boot
    value SITE KEY NUMBER     the value of a counter at a replica, as soon as all replicas serve
    loading                   all values are reported, and the clients begin
    ack KEY NUMBER            an increment was answered with this number
    dead SITE                 a replica has ended by itself
"""

import runpy
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import lmdb
import trio

from epaxos.bench.load.resp import ConnectionLost, ErrorReply, RespConnection
from epaxos.command import LAST_VERSION, READ, Batch, Entry
from epaxos.ids import UNNAMED
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.node.backup.file import quiet
from epaxos.node.backup.playback import apply
from epaxos.node.backup.recover import recovered
from epaxos.node.config import Config
from epaxos.packing import pack_commands
from epaxos.runtime.terminal.pidfd import pidfd_open
from epaxos.runtime.unix import os
from epaxos.storage import wal_file
from epaxos.storage.syncer import PureWorker, Syncer

SITES: Final = ("A", "B", "C", "D", "E")
"""The names of the replicas. A smaller cluster has the first ones."""
SHARED: Final = "shared"
OWN_EACH: Final = 2
"""The number of clients at each site that increment a key of their own. One more increments the shared key."""
PORT: Final = 7000
"""The port of every replica. The machine has a network of its own."""
POLL_S: Final = 0.2
WORD: Final = "powercut"
"""The first word of every report."""


def keys(sites: Sequence[str]) -> dict[str, list[str]]:
    """Return site -> the keys that its clients increment."""
    return {site: [*(f"own:{site}:{client}" for client in range(OWN_EACH)), SHARED] for site in sites}


def say(*args: object) -> None:
    """Write a report to the console at once."""
    os.write(1, f"{WORD} {' '.join(map(str, args))}\n".encode())


def majority(sites: Sequence[str], cuts: int) -> list[str]:
    """Return the replicas that start first after that many cuts. A new cluster is bootstrapped by all."""
    size = len(sites) // 2 + 1 if cuts else len(sites)
    return sorted(sites[(cuts + at) % len(sites)] for at in range(size))


def main(disk: Path, logs: Path, replicas: int, cuts: int, *, synced: bool) -> None:
    """Start the replicas on `disk`, a majority first. Report their values, and load them until the power is cut."""
    sites, config = SITES[:replicas], disk / "cluster.toml"
    config.write_text(_config_text(sites), encoding="utf-8")
    first = majority(sites, cuts)
    if cuts:
        _recover(disk, first, _counters(sites), Config.load(config).secret)
    starts = {site: os.eventfd(site in first) for site in sites}
    children = {_fork(site, disk, logs, config, starts[site], synced): site for site in sites}
    trio.run(_drive, children, first, starts)


def _counters(sites: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(key for of_site in keys(sites).values() for key in of_site))


def _recover(disk: Path, sites: Sequence[str], counters: Sequence[str], secret: bytes) -> None:
    """Report the counters in the backup that the directories of these stopped replicas give."""
    with recovered([disk / site for site in sites], quiet) as (backup, _):
        apply(backup, machine := Kv())
    for key in counters:
        packed = pack_commands(secret, [(Entry(Op.GET, READ, key.encode(), b""),)])
        (reply,) = machine.apply_batch(Batch.of(UNNAMED, packed, version=LAST_VERSION), (1,))
        say("recover", "".join(sites), key, int(reply.split(b"\r\n")[1] or 0))


def _config_text(sites: Sequence[str]) -> str:
    lines = ['cluster = "powercut"']
    for at, site in enumerate(sites):
        peer, client = PORT + 2 * at, PORT + 2 * at + 1
        lines += ["[[replica]]", f'name = "{site}"', f'peer = "127.0.0.1:{peer}"', f'client = "127.0.0.1:{client}"']
    return "\n".join(lines) + "\n"


def _fork(site: str, disk: Path, logs: Path, config: Path, start: int, synced: bool) -> int:
    """Start a replica as `python -m epaxos` does, in a fork whose syncs can be removed. Return its process id.

    The fork waits until the eventfd `start` is set.
    """
    child: int = os.fork()
    if not child:
        os.eventfd_read(start)
        log = os.open(logs / f"{site}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.dup2(log, 1)
        os.dup2(log, 2)
        if not synced:
            _forget_syncs()
        sys.argv[1:] = ["replica", site, "--config", str(config), "--data", str(disk / site)]
        runpy.run_module("epaxos", run_name="__main__")  # exits
    return child


def _forget_syncs() -> None:
    """Turn the syncs of the store into no-ops, for the control run. Its data is then lost with the power."""
    opened = lmdb.Environment

    def unsynced(*args: Any, **options: Any) -> Any:
        options.update(sync=False, metasync=False)
        return opened(*args, **options)

    vars(lmdb)["open"] = unsynced
    vars(os)["fdatasync"] = lambda fd: None
    vars(wal_file)["Syncer"] = partial(Syncer, worker=PureWorker)


# --------------------------------------------------------------------------------------------------------- the clients


async def _drive(children: dict[int, str], first: Sequence[str], starts: dict[str, int]) -> None:
    sites = list(starts)
    async with trio.open_nursery() as nursery:
        for child, site in children.items():
            nursery.start_soon(_watch, child, site)
        for site in first:
            await _until_it_serves(site)
        await _report(first[0], _counters(sites), "majority", "".join(first))
        for site in sites:
            os.eventfd_write(starts[site], 1)
        for site in sites:
            await _until_it_serves(site)
        for site in sites:
            await _report(site, _counters(sites), "value", site)
        say("loading")
        for site, of_site in keys(sites).items():
            for key in of_site:
                nursery.start_soon(_client, site, key)


async def _report(site: str, counters: Sequence[str], *args: str) -> None:
    """Read the counters at a replica, and report each after these words."""
    async with RespConnection(await _connect(site)) as connection:
        for key in counters:
            say(*args, key, int(await connection.call("GET", key) or 0))


async def _watch(child: int, site: str) -> None:
    """Report a replica that ends by itself."""
    await trio.lowlevel.wait_readable(pidfd_open(child))
    say("dead", site)


async def _connect(site: str) -> trio.SocketStream:
    return await trio.open_tcp_stream("127.0.0.1", PORT + 2 * SITES.index(site) + 1)


async def _again(action: Callable[[], Awaitable[None]]) -> None:
    """Until it succeeds."""
    while True:
        try:
            await action()
        except OSError, ConnectionLost, ErrorReply:
            await trio.sleep(POLL_S)
        else:
            return


async def _until_it_serves(site: str) -> None:
    """Wait for a command that conflicts with all, so that the increments which the replica recovers are decided."""

    async def ask() -> None:
        async with RespConnection(await _connect(site)) as connection:
            await connection.call("DBSIZE")

    await _again(ask)


async def _client(site: str, key: str) -> None:
    """Increment for ever."""

    async def increment() -> None:
        async with RespConnection(await _connect(site)) as connection:
            while True:
                say("ack", key, await connection.call("INCR", key))

    await _again(increment)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), synced=sys.argv[5] == "synced")
