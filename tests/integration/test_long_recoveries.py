"""A replica that fails while it recovers a long batch holds up the next recovery only briefly (R8)."""

import pytest
import trio

from epaxos.protocols.epaxos.recovery.recoverer import Recoverer
from tests.support.bursts import regions, succeeds, write
from tests.support.cluster import cut_off

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.mark.parametrize("fault", ["frozen", "deaf", "mute", "disk"])
async def test_failed_recoverer_of_a_long_batch_holds_its_key_briefly(autojump_clock, fault, monkeypatch):
    async with regions("epaxos", 5) as (cluster, names), trio.open_nursery() as nursery:
        promised, owners = trio.open_memory_channel(len(names))
        with monkeypatch.context() as patch:
            patch.setattr(Recoverer, "on_recover_ok", lambda self, *_: promised.send_nowait(names[self.state.me]))
            nursery.start_soon(succeeds, cluster.replicas["E"].propose(b"k".ljust(900_000), writes=[b"k"]))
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
