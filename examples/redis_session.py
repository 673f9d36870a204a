"""Count visits with redis-py, each of them once, though replies are lost. Name one replica or several:

python redis_session.py 10.0.0.1:6379 10.0.1.1:6379
"""

import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import redis

AGAIN = ("BUSY", "NOQUORUM", "UNKNOWN", "REJECTED closed", "REJECTED deadline")
"""Errors after which another copy of a command may succeed, at the next replica too."""


class Session:
    """Commands that take effect once, however often they are sent.

    A session is for one thread. It ends after an hour without a command."""

    def __init__(self, *addresses: str, patience_s: float = 30) -> None:
        """A command is sent again for `patience_s`. Then its error is raised, and it may have taken effect."""
        self._patience_s = patience_s
        self._replicas = deque(connect(address) for address in addresses)
        self._handle = self.somewhere(lambda kv: kv.execute_command("EPAXOS SESSION OPEN"))
        self._number = 0

    def call(self, *words: redis.typing.EncodableT) -> Any:
        """Return the reply to a command. All its copies carry one number, so one of them takes effect."""
        self._number += 1
        copy = ("EPAXOS CALL", self._handle, self._number, self._number - 1, *words)
        return self.somewhere(lambda kv: kv.execute_command(*copy))

    def somewhere[T](self, ask: Callable[[redis.Redis], T]) -> T:
        """Return what `ask` returns at the first replica that serves. It may be called again after it took effect."""
        end_s = time.monotonic() + self._patience_s
        while True:
            try:
                return ask(self._replicas[0])
            except redis.ConnectionError, redis.TimeoutError:
                if time.monotonic() > end_s:
                    raise
            except redis.ResponseError as error:
                if time.monotonic() > end_s or not str(error).startswith(AGAIN):
                    raise
            self._replicas.rotate(-1)
            time.sleep(0.1)


def connect(address: str) -> redis.Redis:
    """Return a client of one replica. Its timeout is longer than `limits.request_timeout_ms`, the replica's own."""
    host, port = address.rsplit(":", 1)
    return redis.Redis(host=host, port=int(port), socket_timeout=15)


if __name__ == "__main__":
    print("visits:", Session(*sys.argv[1:]).call("INCR", "visits"))
