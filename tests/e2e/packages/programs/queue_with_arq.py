"""arq: queue jobs at one site, and run them at another."""

import asyncio
import sys

from arq import create_pool
from arq.connections import RedisSettings
from arq.worker import Worker


async def add(context: dict, left: int, right: int) -> int:
    """A job."""
    return left + right


async def main() -> None:
    here, there = (RedisSettings.from_dsn(url) for url in sys.argv[1:])
    pool = await create_pool(here)
    jobs = [await pool.enqueue_job("add", number, 1) for number in range(20)]
    worker = Worker([add], redis_settings=there, burst=True, handle_signals=False)
    await worker.main()
    assert [await job.result() for job in jobs] == list(range(1, 21))
    assert await pool.enqueue_job("add", 1, 1, _job_id=jobs[0].job_id) is None, "its result is kept"
    await worker.close()
    await pool.aclose()


asyncio.run(main())
