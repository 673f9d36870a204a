"""dramatiq: send messages at one site, run them by a worker at another, and get the results."""

import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend


def add(left: int, right: int) -> int:
    """A task."""
    return left + right


def site(url: str) -> tuple[RedisBroker, dramatiq.Actor]:
    """A broker with its results, and the task, as each site has them."""
    broker = RedisBroker(url=url)
    broker.add_middleware(Results(backend=RedisBackend(url=url)))
    return broker, dramatiq.actor(add, broker=broker, store_results=True)


(here, task), (there, _) = map(site, sys.argv[1:])

worker = dramatiq.Worker(there, worker_threads=2)
worker.start()
messages = [task.send(number, 1) for number in range(20)]
messages.append(task.send_with_options(args=(20, 1), delay=1000))
assert [
    message.get_result(backend=here.get_results_backend(), block=True, timeout=60_000) for message in messages
] == list(range(1, 22))
here.join(task.queue_name)
worker.stop()
