"""Tasks of celery: `python with_celery.py COUNT` queues them, and gets their results from another replica."""

import os
import sys

from celery import Celery

URL = os.environ["REDIS_URL"]
app = Celery("with_celery", broker=URL, backend=URL)


@app.task
def work(number: int) -> int:
    """Tell that this one has run."""
    with open(os.environ["DONE"], "w") as done:
        done.write(f"{number}\n")
    return -number


if __name__ == "__main__":
    tasks = [work.delay(number) for number in range(int(sys.argv[1]))]
    elsewhere = Celery("elsewhere", backend=sys.stdin.readline().strip())
    assert [elsewhere.AsyncResult(task.id).get() for task in tasks] == [-number for number in range(len(tasks))]
