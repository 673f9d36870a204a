"""A command that only a newer release knows: older replicas stop at it, and run it once they are upgraded."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.command import Command, Entry
from epaxos.kv import replies
from epaxos.kv.machine import PyKv
from epaxos.node.config import Config
from epaxos.packing import pack_commands
from tests.conftest import WITHIN_S, ClusterText
from tests.support.cluster import running

pytestmark = pytest.mark.trio

NEW_OP = 0x7E


class NewerKv(PyKv):
    """The machine of a release with one more operation."""

    def apply(self, command: Command) -> bytes:
        if command[0].op != NEW_OP:
            return super().apply(command)
        self.store.put(command[0].key, command[0].payload)
        return replies.OK


async def test_older_replicas_stop_and_go_on_when_they_are_upgraded(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    installed = {"CA": NewerKv, "VA": PyKv, "IR": PyKv}
    started = iter(["CA", "VA", "IR", "VA", "VA", "IR"])
    config = Config.parse(cluster_text(3))
    async with trio.open_nursery() as nursery, running(config, lambda: installed[next(started)]()) as cluster:
        run = pack_commands(cluster.replicas["CA"].config.secret, [(Entry(NEW_OP, 0, b"k", b"v"),)])
        nursery.start_soon(partial(cluster.replicas["CA"].dispatcher.ask_packed, run))
        for name in ("VA", "IR"):
            with trio.fail_after(WITHIN_S):
                await cluster.ended(name)
            assert isinstance(cluster.failures[name], epaxos.MachineError)
            assert "a newer release has written it. Install that release" in str(cluster.failures[name])
        await cluster.start("VA")
        await cluster.ended("VA")
        installed |= {"VA": NewerKv, "IR": NewerKv}
        await cluster.start("VA", "IR")
        for name, replica in cluster.replicas.items():
            await replica.barrier()
            assert cluster.machines[name].get(b"k") == b"v"
        nursery.cancel_scope.cancel()
