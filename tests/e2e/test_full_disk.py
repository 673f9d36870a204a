"""Replicas on file systems of their own, which fill up all at once."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from bench.load.resp import ErrorReply, RespConnection
from epaxos.bench.harness.ports import free_ports
from epaxos.node.config import Config
from tests.conftest import WITHIN_S, ClusterText

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

SIZE_MB = 96
"""Of each file system. A quarter of it is the reserve, which must exceed 16 MiB, or a snapshot may fill the disk."""
OTHERS_MB = 48
"""What files of other programs take of it."""
VALUE = b"x" * 100_000
MOUNT = f'mkdir -p "$0" && mount -t tmpfs -o size={SIZE_MB}m tmpfs "$0" && exec "$@"'


def in_room_of_its_own(directory: Path, *command: str) -> list[str]:
    """Return the command in a namespace that has a small file system at `directory`."""
    return ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", MOUNT, str(directory), *command]


@pytest.fixture(autouse=True)
def may_mount(tmp_path: Path) -> None:
    if subprocess.run(in_room_of_its_own(tmp_path / "try", "true"), capture_output=True, check=False).returncode:
        pytest.skip("this system lets nobody mount a file system in a namespace")


class Site:
    """A replica, as its clients and its machine see it."""

    def __init__(self, connection: RespConnection, disk: Path) -> None:
        self.call = connection.call
        self.others = disk / "others"
        """A file of other programs."""

    async def takes_write(self, key: str, value: bytes = b"1") -> bool:
        """Write, and return False if the replica has no room for it."""
        try:
            await self.call(b"SET", key.encode(), value)
        except ErrorReply as error:
            assert str(error).startswith("MISCONF this replica takes no writes: "), error
            assert "MB are left on the disk: delete other files" in str(error) and str(error).endswith(": not applied")
            return False
        return True

    async def read_until_refused(self) -> None:
        """Read two keys until a read finds no room for its record. Each record is as long as its keys."""
        with pytest.raises(ErrorReply, match=r"^MISCONF read one key at a time"):
            while True:
                await self.call(b"MGET", b"a", bytes(60_000))

    async def until(self, *shortages: int) -> None:
        """Return when the status says that the disk is so short of room, in the first life of the replica."""
        while True:
            status = json.loads(await self.call(b"EPAXOS", b"STATUS"))
            assert status["incarnation"] == 1
            if status["disk"]["shortage"] in shortages:
                return
            await trio.sleep(0.1)


@asynccontextmanager
async def started(config: Config, file: Path) -> AsyncIterator[Sequence[Site]]:
    """Run the replicas, each with its data on a small file system, and connect to each."""
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        sites = []
        for replica in config.replicas:
            data = file.parent / replica.name
            words = (sys.executable, "-m", "epaxos", "replica", replica.name, "--config", str(file))
            command = in_room_of_its_own(data, *words, "--data", str(data / "data"), "--exit-with-parent")
            run = partial(trio.run_process, command, stderr=subprocess.DEVNULL, check=False)
            process: trio.Process = await nursery.start(run)
            stream = await stack.enter_async_context(await connected(*replica.client))
            sites.append(Site(RespConnection(stream), Path(f"/proc/{process.pid}/root{data}")))
        yield sites
        nursery.cancel_scope.cancel()


async def connected(host: str, port: int) -> trio.SocketStream:
    """Return a connection to a replica as soon as it listens."""
    while True:
        try:
            return await trio.open_tcp_stream(host, port)
        except OSError:
            await trio.sleep(0.05)


async def test_full_disks_take_reads_and_no_writes_until_there_is_room(
    tmp_path: Path, cluster_text: ClusterText
) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(cluster_text(3, ports=free_ports(6)))
    with trio.fail_after(WITHIN_S):
        async with started(Config.load(file), file) as sites:

            async def check_values() -> None:
                for site in sites:
                    for number in range(written):
                        assert await site.call(b"GET", b"key:%d" % number) == VALUE

            for site in sites:
                site.others.write_bytes(bytes(OTHERS_MB << 20))
            written = 0
            for site in sites:
                while await site.takes_write(f"key:{written}", VALUE):
                    written += 1
            assert written * len(VALUE) > 5 << 20

            # The disks of all fill up together. The rest of each is kept for reads.
            for site in sites:
                with site.others.open("ab") as others:
                    others.write(bytes(1 << 20))  # so that none is just at the mark
                await site.until(2)
                assert not await site.takes_write("other")
            await check_values()
            words = [sys.executable, "-m", "epaxos", "status", "--config", str(file)]
            found = await trio.run_process(words, capture_stdout=True)
            assert found.stdout.count(b"it takes no writes: ") == 3

            # Other programs take the rest as well. Now reads of several keys are refused, too.
            for site in sites:
                with pytest.raises(OSError, match="No space left"), site.others.open("ab") as others:
                    while True:
                        others.write(bytes(1 << 16))
            async with trio.open_nursery() as nursery:
                for site in sites:
                    nursery.start_soon(site.read_until_refused)
            for site in sites:
                await site.until(2)
                assert not await site.takes_write("other")
                assert await site.call(b"GET", b"key:0") == VALUE

            for site in sites:
                os.truncate(site.others, 0)
            for site in sites:
                await site.until(0, 1)
                assert await site.takes_write("again")
            await check_values()
            assert await sites[0].call(b"EXISTS", b"other") == 0
