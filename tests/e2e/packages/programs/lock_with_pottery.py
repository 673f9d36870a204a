"""pottery: take a Redlock at one site, and be refused at another."""

import sys

import redis
from pottery import NextID, Redlock

here, there = (redis.Redis.from_url(url) for url in sys.argv[1:])
lock = Redlock(key="printer", masters={here}, auto_release_time=60)
other = Redlock(key="printer", masters={there}, auto_release_time=60)
assert lock.acquire() and not other.acquire(blocking=False)
assert 0 < lock.locked() <= 60
lock.extend()
lock.release()
assert other.acquire(blocking=False)
other.release()
ids = [next(NextID(key="tickets", masters={client})) for client in (here, there, here)]
assert ids == [1, 2, 3]
