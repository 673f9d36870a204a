"""django-redis: cache values at one site, and find, lock and delete them at another."""

import sys

import django
from django.conf import settings
from django.core.cache import caches

settings.configure(
    CACHES={
        name: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url, "KEY_PREFIX": "django-redis"}
        for name, url in zip(("default", "far"), sys.argv[1:], strict=True)
    }
)
django.setup()
here, there = caches["default"], caches["far"]

here.set_many({"user:1": {"name": "Ann"}, "user:2": {"name": "Bo"}, "visits": 1}, timeout=600)
assert there.get("user:1") == {"name": "Ann"} and 0 < there.ttl("user:1") <= 600
assert there.incr("visits", 4) == 5 and here.decr("visits") == 4
assert sorted(there.iter_keys("user:*")) == ["user:1", "user:2"]
with here.lock("report", timeout=600):
    assert there.lock("report").acquire(blocking=False) is False
assert there.delete_pattern("user:*") == 2 and "user:1" not in here
