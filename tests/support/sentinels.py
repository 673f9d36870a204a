"""Real replicas with `sentinel = true`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster
from epaxos.bench.harness.wan import open_wan
from epaxos.errors import EpaxosError
from epaxos.node.config.writing import replica_tables, rewritten
from tests.conftest import WITHIN_S
from tests.support.processes import GRYFF5, NAMES


class SentinelCluster(LocalCluster):
    async def _config_text(self, site: str | None = None) -> str:
        return "sentinel = true\n" + await super()._config_text(site)

    def _hidden(self, name: str) -> Path:
        """Only the peers go over the emulated links."""
        path = super()._hidden(name)
        direct = {"client": f"127.0.0.1:{self.port(name)}"}
        path.write_text(rewritten(path, [row | direct if row["name"] == name else row for row in replica_tables(path)]))
        return path


@asynccontextmanager
async def one_cut_off(folder: Path) -> AsyncIterator[list[str]]:
    """Yield the URLs of IR, CA and VA. IR has lost its links, and can only guess which replicas serve."""

    async def is_home(site: str) -> bool:
        _, port = await cluster.ask("IR", "SENTINEL", "get-master-addr-by-name", site)
        return int(port) == cluster.port(site)

    async def knows_nothing() -> bool:
        with suppress(EpaxosError, OSError, trio.BrokenResourceError):  # it closes its connections once
            return bool(await cluster.ask("IR", "SENTINEL", "masters") == [])
        return False

    async with open_wan(GRYFF5, mbit_per_s=100) as wan:
        cluster = SentinelCluster(ClusterSpec(names=NAMES, directory=folder, wan=wan))
        try:
            await cluster.start()
            await cluster.wait_ready(within_s=WITHIN_S)
            with trio.fail_after(WITHIN_S):
                for site in NAMES:  # each has stood in for those that became ready after it
                    while not await is_home(site):  # noqa: ASYNC110
                        await trio.sleep(0.2)
                for link in wan.links_of("IR"):
                    link.cut()
                while not await knows_nothing():  # noqa: ASYNC110
                    await trio.sleep(0.2)
            yield [f"redis://127.0.0.1:{cluster.port(name)}" for name in ("IR", "CA", "VA")]
            cluster.check()
        finally:
            await cluster.stop()
