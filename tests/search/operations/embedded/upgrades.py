"""Some lives begin at the last release's cluster version, and finish the upgrade at any moment, or never.

The operator leaves out the voters that are down. So a replica may return, and fetch, below the version of its peers.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from unittest.mock import patch

import trio

from epaxos.runtime.nursery import bare_nursery
from epaxos.storage import directory
from tests.search.operations.embedded.life import Life, driver_of, handle_of

UNFINISHED_SHARE: Final = 0.3
"""The share of the lives that begin with an unfinished upgrade."""


@asynccontextmanager
async def at_any_version(life: Life) -> AsyncIterator[None]:
    """Draw the cluster version of the directories that are created in the block, and the time of `finish-upgrade`."""
    if life.accidents.random() >= UNFINISHED_SHARE:
        yield
        return
    life.tell("their upgrade is not finished")
    create = directory._create
    with patch.object(directory, "_create", lambda *arguments: directory._at_oldest(create(*arguments))):
        async with bare_nursery() as nursery:
            nursery.start_soon(_finish_later, life)
            yield
            nursery.cancel_scope.cancel()


async def _finish_later(life: Life) -> None:
    await trio.sleep(life.accidents.uniform(0, life.accidents.choice([10, 40, 120])))
    while True:
        host = life.accidents.choice(life.voters)
        down = [each.name for each in life.voters if not each.is_running]
        if (driver := driver_of(handle_of(host))) is not None and not driver.finish_upgrade(down):
            life.tell(f"{host} finishes the upgrade, without {down}")
            return
        await trio.sleep(1)
