"""Copies on the kernel's TCP: a link that loses packets gets them, and a clean or a full one does not."""

import os
from base64 import b85encode

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.topology import Matrix
from epaxos.topology.lab import bring_up, tear_down

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.alone,  # one late segment makes a link count as full for half a minute
    pytest.mark.netns,
    pytest.mark.trio,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

NAME = f"lossy{os.getpid()}"
MATRIX = Matrix(name="pair", sites=("A", "B"), rtt_us=((0, 40_000), (40_000, 0)))


@pytest.fixture
def lab():
    try:
        yield bring_up(MATRIX, name=NAME)
    finally:
        tear_down(NAME)


async def test_only_a_lossy_link_with_room_gets_copies(lab, tmp_path):
    async def copied_by(writers, writes, size_bytes):
        """Return the bytes that A copies while these writers make their writes."""

        async def write(key):
            for _ in range(writes):
                await cluster.ask("A", "SET", key, b85encode(os.urandom(size_bytes)).decode())

        before = (await cluster.status("A"))["peers"]["B"]["copied_bytes"]
        async with trio.open_nursery() as nursery:
            for writer in range(writers):
                nursery.start_soon(write, f"key{writer}")
        return (await cluster.status("A"))["peers"]["B"]["copied_bytes"] - before

    async with local_cluster(ClusterSpec(names=MATRIX.sites, directory=tmp_path, lab=lab, tls="peers")) as cluster:
        await cluster.wait_ready(within_s=120)
        assert not await copied_by(4, 30, 16)
        lab.impose("loss=5%")
        assert await copied_by(4, 60, 16)
        lab.impose("loss=5%, rate=200kbit")
        await copied_by(30, 3, 1_000)
        assert not await copied_by(30, 2, 1_000)
