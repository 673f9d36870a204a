"""huey: queue tasks at one site, and run them by a consumer at another."""

import sys

from huey import RedisHuey

here, there = (RedisHuey("huey", url=url) for url in sys.argv[1:])


def add(left: int, right: int) -> int:
    """A task."""
    return left + right


there.task()(add)
task = here.task()(add)

consumer = there.create_consumer(workers=2, check_worker_health=False)
consumer.start()
results = [task(number, 1) for number in range(20)]
assert [result.get(blocking=True) for result in results] == list(range(1, 21))
assert task.schedule((1, 1), delay=1).get(blocking=True) == 2
consumer.stop(graceful=True)
