"""The inside of a machine whose power is cut: five replicas on its disk, and clients that report every answer.

The init script of `powercut` runs this as the machine's only program. It writes these lines to the console:

    value SITE KEY NUMBER     the value of a counter at a replica, as soon as all replicas serve
    loading                   all values are reported, and the clients begin
    ack KEY NUMBER            an increment was answered with this number
    dead SITE                 a replica has ended by itself
"""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import lmdb
import trio

from epaxos.bench.load.resp import ConnectionLost, ErrorReply, RespConnection
from epaxos.storage import wal_file
from epaxos.storage.syncer import PureWorker, Syncer
from epaxos.terminal.pidfd import pidfd_open

SITES: Final = ("A", "B", "C", "D", "E")
SHARED: Final = "shared"
OWN_EACH: Final = 2
"""The number of clients at each site that increment a key of their own. One more increments the shared key."""
PORT: Final = 7000
"""The port of every replica. The machine has a network of its own."""
POLL_S: Final = 0.2
WORD: Final = "powercut"
"""The first word of every report."""


def keys() -> dict[str, list[str]]:
    """Return site -> the keys that its clients increment."""
    return {site: [*(f"own:{site}:{client}" for client in range(OWN_EACH)), SHARED] for site in SITES}


def say(*words: object) -> None:
    """Write a report to the console at once."""
    os.write(1, f"{WORD} {' '.join(map(str, words))}\n".encode())


def main(disk: Path, logs: Path, *, synced: bool) -> None:
    """Start the replicas on `disk`, report their values, and load them until the power is cut."""
    config = disk / "cluster.toml"
    config.write_text(_config_text(), encoding="utf-8")
    children = {_fork(site, disk, logs, config, synced): site for site in SITES}
    trio.run(_drive, children)


def _config_text() -> str:
    lines = ['cluster = "powercut"']
    for at, site in enumerate(SITES):
        peer, client = PORT + 2 * at, PORT + 2 * at + 1
        lines += ["[[replica]]", f'name = "{site}"', f'peer = "127.0.0.1:{peer}"', f'client = "127.0.0.1:{client}"']
    return "\n".join(lines) + "\n"


def _fork(site: str, disk: Path, logs: Path, config: Path, synced: bool) -> int:
    """Start a replica as `python -m epaxos` does, in a fork whose syncs can be removed. Return its process id."""
    child = os.fork()
    if not child:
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


async def _drive(children: dict[int, str]) -> None:
    async with trio.open_nursery() as nursery:
        for child, site in children.items():
            nursery.start_soon(_watch, child, site)
        for site in SITES:
            await _until_it_serves(site)
        every = [key for site in SITES for key in keys()[site]]
        for site in SITES:
            async with RespConnection(await _connect(site)) as connection:
                for key in dict.fromkeys(every):
                    say("value", site, key, int(await connection.call("GET", key) or 0))
        say("loading")
        for site in SITES:
            for key in keys()[site]:
                nursery.start_soon(_client, site, key)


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
        except (OSError, ConnectionLost, ErrorReply):
            await trio.sleep(POLL_S)
        else:
            return


async def _until_it_serves(site: str) -> None:
    async def ask() -> None:
        async with RespConnection(await _connect(site)) as connection:
            await connection.call("GET", SHARED)

    await _again(ask)


async def _client(site: str, key: str) -> None:
    """Increment for ever."""

    async def increment() -> None:
        async with RespConnection(await _connect(site)) as connection:
            while True:
                say("ack", key, await connection.call("INCR", key))

    await _again(increment)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), synced=sys.argv[3] == "synced")
