"""taskiq-redis: queue tasks at one site, and run them at another, through a list and through a stream."""

import asyncio
import sys

from taskiq import AsyncBroker
from taskiq.api import run_receiver_task
from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend, RedisStreamBroker


async def add(left: int, right: int) -> int:
    """A task."""
    return left + right


async def main(kind: type[AsyncBroker]) -> None:
    here, there = (
        kind(url, queue_name=f"taskiq:{kind.__name__}").with_result_backend(RedisAsyncResultBackend(url))
        for url in sys.argv[1:]
    )
    there.register_task(add, "add")
    task = here.register_task(add, "add")
    await here.startup()
    worker = asyncio.create_task(run_receiver_task(there, run_startup=True))
    tasks = [await task.kiq(number, 1) for number in range(20)]
    assert [(await each.wait_result()).return_value for each in tasks] == list(range(1, 21))
    worker.cancel()
    await asyncio.wait([worker])
    await here.shutdown()


asyncio.run(main(ListQueueBroker))
asyncio.run(main(RedisStreamBroker))
