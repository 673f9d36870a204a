"""Faults that are injected in the middle of a command."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import trio

from epaxos.storage.interface import WriteBatch
from tests.search.operations.faults import break_links, hang_disk
from tests.search.operations.hosts import Host, Process
from tests.search.operations.world import World


class _Accident(trio.abc.Instrument):
    """Injects a fault after a number of steps of any tasks, or earlier, at a write of a configuration."""

    def __init__(self, world: World, commands: Sequence[Process]) -> None:
        self._world = world
        self._commands = commands
        self._victim = world.rng.choice(world.cluster.hosts)
        self._steps = round(2 ** world.rng.uniform(4, 11))
        self._writes = world.rng.choice([1, 1, 1, 2, 2, 3, 5, 8, 100])

    def written(self, host: Host, batch: WriteBatch) -> None:
        """Count the records that have addresses. Few steps fall between the proposal of a Stop and its epoch."""
        if self._steps > 0 and any(b":%d" % host.peer.port in value for _, value in batch.puts):
            self._writes -= 1
            if not self._writes:
                self._steps = self._world.rng.choice([1, 5, 20])
                self._victim = self._world.rng.choice([host, host, self._victim])

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self._steps -= 1
        if not self._steps:
            inject = self._world.rng.choices([World.kill, break_links, hang_disk, self._kill_commands], (4, 4, 1, 1))[0]
            inject(self._world, self._victim)

    def _kill_commands(self, world: World, victim: Host) -> None:
        for command in self._commands:
            command.kill()


@contextmanager
def accident(world: World, commands: Sequence[Process] = ()) -> Iterator[None]:
    """Within the block, crash a host, break its links, hang its disk, or kill the `commands` of the operator."""
    planned = _Accident(world, commands)
    trio.lowlevel.add_instrument(planned)
    for host in world.cluster.hosts:
        host.on_write = partial(planned.written, host)
    try:
        yield
    finally:
        trio.lowlevel.remove_instrument(planned)
        for host in world.cluster.hosts:
            host.on_write = None
