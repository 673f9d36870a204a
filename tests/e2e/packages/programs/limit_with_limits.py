"""limits: count requests of two sites against one limit."""

import sys

from limits import RateLimitItemPerHour
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter

storages = [storage_from_string(url) for url in sys.argv[1:]]
item = RateLimitItemPerHour(5)
for strategy in (FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter):
    here, there = (strategy(storage) for storage in storages)
    user = strategy.__name__
    assert [limiter.hit(item, user) for limiter in (here, there, here, there, here)] == [True] * 5, user
    assert not there.hit(item, user) and not here.test(item, user), user
    assert there.get_window_stats(item, user).remaining == 0, user
    here.clear(item, user)
    assert there.hit(item, user), user
assert storages[0].reset() is not None
