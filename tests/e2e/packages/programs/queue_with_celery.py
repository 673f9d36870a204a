"""celery: queue tasks at one site, run them by a worker at another, and collect the results."""

import os
import subprocess
import sys

from celery import Celery, chord, group

URL = os.environ.get("REDIS_URL") or sys.argv[1]
app = Celery("queue_with_celery", broker=URL, backend=URL)
app.conf.broker_transport_options = {"global_keyprefix": "celery:"}


@app.task
def square(number: int) -> int:
    """A task."""
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    """A task that takes the results of others."""
    return sum(numbers)


if __name__ == "__main__":
    words = ("-m", "celery", "--app", "queue_with_celery", "worker", "--pool", "solo")
    worker = subprocess.Popen([sys.executable, *words], env={**os.environ, "REDIS_URL": sys.argv[2]})
    assert group(square.s(number) for number in range(10)).apply_async().get() == [n * n for n in range(10)]
    assert chord(map(square.s, range(4)), total.s()).apply_async().get() == 14
    square.apply_async((5,), countdown=1).get()
    worker.terminate()
    assert worker.wait() == 0
