"""rq-scheduler: schedule a job at one site, and let a scheduler and a worker at another run it."""

import operator
import sys
from datetime import timedelta

import redis
from rq import Queue, SimpleWorker
from rq_scheduler import Scheduler

here, there = map(redis.Redis.from_url, sys.argv[1:])

scheduler = Scheduler("later", connection=here)
job = scheduler.enqueue_in(timedelta(0), operator.mul, 6, 7)
tomorrow = scheduler.enqueue_in(timedelta(days=1), operator.mul, 6, 8)
assert list(scheduler.get_jobs()) == [job, tomorrow]

Scheduler("later", connection=there).run(burst=True)
SimpleWorker([Queue("later", connection=there)], connection=there).work(burst=True)
assert job.return_value() == 42
assert list(scheduler.get_jobs()) == [tomorrow]
