"""redis: hold a lock that another site wants, extend it, and lose it when it expires."""

import sys
import threading

import redis

here, there = (redis.Redis.from_url(url) for url in sys.argv[1:])
count = 0


def work(client: redis.Redis) -> None:
    """Count under the lock, as a read and a write."""
    global count
    for _ in range(10):
        with client.lock("lock:count", timeout=60, sleep=0.001):
            seen = count
            client.set("lock:seen", seen)
            count = seen + 1


threads = [threading.Thread(target=work, args=(client,)) for client in (here, there)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert count == 20, "one at a time"

lock, other = here.lock("lock:job", timeout=60), there.lock("lock:job", timeout=60)
assert lock.acquire(blocking=False) and not other.acquire(blocking=False)
assert lock.extend(60) and there.pttl("lock:job") > 60_000
assert lock.reacquire() and there.pttl("lock:job") <= 60_000
there.delete("lock:job")
assert other.acquire(blocking=False)
try:
    lock.release()
except redis.exceptions.LockNotOwnedError:
    other.release()
else:
    raise AssertionError("a lock that was lost is not released")

forever = here.lock("lock:forever")
assert forever.acquire()
forever.release()
assert not there.exists("lock:forever")
