"""Jobs of rq: `python with_rq.py COUNT` queues them, and gets their results from another replica."""

import os
import sys

import redis
from rq import Queue
from rq.job import Job


def work(number: int) -> int:
    """Tell that this one has run."""
    with open(os.environ["DONE"], "w") as done:
        done.write(f"{number}\n")
    return -number


if __name__ == "__main__":
    queue = Queue(connection=redis.Redis.from_url(os.environ["REDIS_URL"]))
    jobs = [queue.enqueue("with_rq.work", number, result_ttl=86_400) for number in range(int(sys.argv[1]))]
    elsewhere = redis.Redis.from_url(sys.stdin.readline().strip())
    results = [Job.fetch(job.id, connection=elsewhere).latest_result(timeout=60) for job in jobs]
    assert [result.return_value for result in results] == [-number for number in range(len(jobs))]
