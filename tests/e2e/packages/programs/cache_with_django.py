"""Django: cache values with its own Redis backend at one site, and use them at another."""

import sys
import time

import django
from django.conf import settings
from django.core.cache import caches

BACKEND = "django.core.cache.backends.redis.RedisCache"
settings.configure(
    CACHES={
        name: {"BACKEND": BACKEND, "LOCATION": url, "KEY_PREFIX": "django"}
        for name, url in zip(("default", "far"), sys.argv[1:], strict=True)
    }
)
django.setup()
here, there = caches["default"], caches["far"]

here.set_many({"basket": {"apples": 3}, "visits": 1}, timeout=600)
assert there.get_many(["basket", "visits", "none"]) == {"basket": {"apples": 3}, "visits": 1}
assert there.incr("visits", 4) == 5 and here.get("visits") == 5
assert there.add("visits", 0) is False and here.get_or_set("name", lambda: "Ann") == "Ann"
assert there.touch("name", 600) and there.delete("basket") and "basket" not in here

here.set("code", 4711, timeout=1)
while "code" in there:
    time.sleep(0.1)
assert here.get("code", "gone") == "gone"
