"""The test of the service: `pytest test_service.py`."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
import service

from epaxos.testing import cluster


async def scenario() -> None:
    receipts: asyncio.Queue[service.Event] = asyncio.Queue()
    async with cluster(service.Ledger, limits={"log_bytes": "all"}) as sites, asyncio.timeout(120):
        first = await service.pay(sites.replicas["CA"], "alice", 100, "r1")
        await sites.stop("CA")
        assert await service.pay(sites.replicas["VA"], "alice", 100, "r1") == first
        with pytest.raises(service.StaleVersion):
            await service.pay(sites.replicas["VA"], "alice", -30, "r2", expected=0)
        await service.pay(sites.replicas["VA"], "alice", -30, "r2", expected=1)
        await sites.replace_disk("CA")

        with closing(sqlite3.connect(":memory:")) as db:
            projection = service.Projection(sites.replicas["CA"], db)
            tasks = [asyncio.create_task(service.send_receipts(each, receipts.put)) for each in sites.replicas.values()]
            tasks.append(asyncio.create_task(projection.run()))
            assert await projection.statement("alice") == [100, -30]
            reports = (entry async for entry in sites.replicas["IR"].log() if b"sent" in entry.payload)
            for _ in range(2):
                await anext(reports)
            assert receipts.qsize() == 2
            for task in tasks:
                task.cancel()


def test_each_payment_is_booked_and_mailed_once() -> None:
    asyncio.run(scenario())
