"""A replica that fails while it sends or recovers a long batch holds up the next recovery only briefly (R11)."""

import pytest
import trio

from epaxos.protocols.epaxos.coordinator import Coordinator
from epaxos.protocols.epaxos.recovery.recoverer import Recoverer
from tests.support.bursts import regions, succeeds, write
from tests.support.cluster import cut_off
from tests.support.filler import filler

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.mark.parametrize("fault", ["frozen", "deaf", "mute", "disk"])
async def test_failed_recoverer_of_a_long_batch_holds_its_key_briefly(autojump_clock, fault, monkeypatch):
    async with regions("epaxos", 5) as (cluster, names), trio.open_nursery() as nursery:
        promised, owners = trio.open_memory_channel(len(names))
        with monkeypatch.context() as patch:
            patch.setattr(Recoverer, "on_recover_ok", lambda self, *_: promised.send_nowait(names[self.state.me]))
            nursery.start_soon(succeeds, cluster.replicas["E"].propose(filler(900_000, b"k"), writes=[b"k"]))
            await trio.sleep(0.05)
            cut_off(cluster, "E")
            owner = await owners.receive()
            others = sorted({*"ABCD"} - {owner})
            cluster.disks[owner].sync_us = 10_000_000 * (fault == "disk")
            for other in others:
                cluster.network.wire(other, owner).stalled = fault in ("frozen", "deaf")
                cluster.network.wire(owner, other).stalled = fault in ("frozen", "mute")
            await trio.sleep(0.01)
        assert await write(cluster.replicas[others[0]], b"k") < 3
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("fault", ["dead", "frozen", "deaf", "mute", "disk"])
async def test_failed_coordinator_that_said_still_sending_holds_its_key_briefly(autojump_clock, fault, monkeypatch):
    propose = Coordinator.propose

    def propose_after_a_drop(self, event):
        self.state.peers.starves(self.state.me, self.state.now.mono_us)
        propose(self, event)

    async def send_long_batches():
        while True:
            nursery.start_soon(succeeds, cluster.replicas["E"].propose(filler(50_000, b"k"), writes=[b"k"]))
            await trio.sleep(0.5)

    async with regions("epaxos", 5) as (cluster, _), trio.open_nursery() as nursery:
        monkeypatch.setattr(Coordinator, "propose", propose_after_a_drop)
        for other in "ABCD":  # these conflicts force E onto the slow path, which needs its disk
            nursery.start_soon(write, cluster.replicas[other], b"k")
        nursery.start_soon(send_long_batches)
        await trio.sleep(0.05)
        cluster.disks["E"].sync_us = 10_000_000 * (fault == "disk")
        for other in "ABCD":
            cluster.network.wire(other, "E").stalled = fault in ("frozen", "deaf")
            cluster.network.wire("E", other).stalled = fault in ("frozen", "mute")
        if fault == "dead":
            cut_off(cluster, "E")
        # A deaf coordinator repeats StillSending until its links time out.
        assert await write(cluster.replicas["A"], b"k") < (5 if fault == "deaf" else 2)
        nursery.cancel_scope.cancel()
