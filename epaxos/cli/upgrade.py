"""`epaxos finish-upgrade`: let the cluster use what is new in a release."""

from __future__ import annotations

from typing import Final

import trio

from epaxos.cli.status import WAIT_EVERY_S, cluster_version, gather, newest_version
from epaxos.client import Client
from epaxos.config import Config
from epaxos.errors import Unknown
from epaxos.terminal.console import Console

AGREE_WITHIN_S: Final = 10.0
"""The time that replicas have to agree. Each needs a ping and a sync."""


async def finish(config: Config, console: Console) -> None:
    """Ask the replica with the newest release, and wait until all replicas use its cluster version.

    Raises ResponseError if replicas must be upgraded or started before, and Unknown if one does not answer in time.
    """
    asked = max(await gather(config, None), key=newest_version)
    async with Client(config.only(asked["name"]), retry_ms=0) as client:
        await client.execute("EPAXOS", "FINISHUPGRADE")
    newest = newest_version(asked)
    with trio.move_on_after(AGREE_WITHIN_S):
        while True:
            if all(cluster_version(each) >= newest for each in await gather(config, None)):
                console.result({"cluster_version": newest}, f"cluster version {newest}")
                return
            await trio.sleep(WAIT_EVERY_S)
    raise Unknown(f"cluster version {newest} begins as soon as every replica is up: see `epaxos status`")
