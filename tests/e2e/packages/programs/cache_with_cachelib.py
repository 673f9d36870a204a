"""cachelib: cache a value at one site, read it at another, and see one expire."""

import sys
import time

import redis
from cachelib import RedisCache

here, there = (RedisCache(redis.Redis.from_url(url), key_prefix="cachelib:") for url in sys.argv[1:])

assert here.set_many({"price": 12, "tags": ["new", "blue"]}, timeout=600)
assert there.get_dict("price", "tags", "none") == {"price": 12, "tags": ["new", "blue"], "none": None}
assert here.inc("price", 3) == 15 and there.get("price") == 15
assert there.add("price", 1) is False and there.delete("price") and not here.has("price")

assert here.set("code", "4711", timeout=1)
while there.has("code"):
    time.sleep(0.1)
assert here.get("code") is None
