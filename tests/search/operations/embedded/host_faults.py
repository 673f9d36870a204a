"""What a program and its host do to a replica. It must serve on or fail `health`, and take a restarted peer back."""

import os
from collections.abc import Collection
from functools import partial
from pathlib import Path

import trio

from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations.embedded.life import Life
from tests.search.operations.hosts import PROCESS, Host, Process
from tests.search.operations.ledger import demand
from tests.search.operations.world import FILE


async def use_up_threads(life: Life) -> None:
    """Let the programs of all voters start no thread for a while. A backup may have to wait for the end of that."""
    for process in (processes := await _serving(life)):
        process.has_threads = False
    async with trio.open_nursery() as nursery:
        if life.rng.random() < 0.5:
            path = life.new_path("backup")
            nursery.start_soon(life.at, life.rng.choice(life.voters), lambda replica: replica.backup(path))
        await _lose_a_peer(life, life.victim(life.voters))
        for process in processes:
            process.has_threads = True


async def change_directory(life: Life) -> None:
    """Let the programs of all voters but one work in another directory for a while."""
    processes, host = await _serving(life), life.victim(life.voters)
    trio.lowlevel.add_instrument(moved := _Moved([each for each in processes if each.host is not host]))
    try:
        await _lose_a_peer(life, host)
    finally:
        trio.lowlevel.remove_instrument(moved)


async def delete_directory(life: Life) -> None:
    """Take the data directory of a running voter away. It comes back afterwards, so that the seed can go on."""

    async def is_named(expected: bool) -> object:
        fault = (await life.run("health")).result["faults"].get(host.name, "")
        return ("data directory" in fault) == expected or fault

    await _serving(life)
    FILE.write_text(life.config(life.voters, life.cluster.id))
    host, other = life.victim(life.voters), life.rng.choice(life.voters)
    life.tell(f"$ mv {host.data} trash")
    trash = host.data.rename("trash")
    try:
        await trio.sleep(life.rng.choice([0, 0, 0, 11]))
        await life.until(partial(is_named, True), f"health does not name a deleted directory: at {host}")
        if other is not host:
            is_allowed = (await life.run("health", "--without", other.name)).code == EXIT_DONE
            demand(not is_allowed, f"health allows a restart in spite of a deleted directory: at {host}")
    finally:
        life.tell(f"$ mv trash {host.data}")
        trash.rename(host.data)
    await life.until(partial(is_named, False), f"health names a directory that is back: at {host}")


async def _serving(life: Life) -> list[Process]:
    """Return the programs of the voters, once they all serve."""
    await life.must_serve()
    return [host.replica for host in life.voters if host.replica is not None]


async def _lose_a_peer(life: Life, host: Host) -> None:
    """Stop a voter or cut it off, while the others may compact their logs. Then all must serve again."""
    others = [each for each in life.voters if each is not host]
    if life.rng.random() < 0.5:
        await life.stop(host)
    else:
        for other in others:
            life.network.block(host, other)
            life.network.block(other, host)
            life.trouble("no link", [host, other], partial(life.network.heal, host, other))
    for other in others[:2] * 2:
        await life.at(other, life.write, 2)
        await life.at(other, lambda replica: replica.snapshot(fresh=True), 2)
    await life.must_serve()


class _Moved(trio.abc.Instrument):
    """Runs the tasks of some programs in another working directory. All programs share one real process."""

    def __init__(self, processes: Collection[Process]) -> None:
        self._processes = processes
        self._operator = trio.lowlevel.current_task()
        self._home = Path.cwd()
        Path("jobs").mkdir(exist_ok=True)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is not self._operator and task.context.get(PROCESS) in self._processes:
            os.chdir("jobs")

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        os.chdir(self._home)
