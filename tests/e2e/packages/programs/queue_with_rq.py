"""rq: queue jobs at one site, and run them by a worker at another."""

import operator
import sys

import redis
from rq import Queue, SimpleWorker

here, there = map(redis.Redis.from_url, sys.argv[1:])

queue = Queue(connection=here)
jobs = [queue.enqueue(operator.mul, number, 2) for number in range(20)]
last = queue.enqueue(operator.truediv, 1, 0, depends_on=jobs[-1])
assert SimpleWorker([Queue(connection=there)], connection=there).work(burst=True)
assert [job.return_value() for job in jobs] == [number * 2 for number in range(20)]
assert last.get_status(refresh=True) == "failed" and "ZeroDivisionError" in last.latest_result().exc_string
assert queue.is_empty()
