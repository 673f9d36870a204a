"""aiocache: keep the result of a coroutine at one site, and use it at another."""

import asyncio
import sys
from urllib.parse import urlsplit

from aiocache import Cache, cached
from aiocache.serializers import JsonSerializer


def site(url: str) -> dict[str, object]:
    """What `Cache` and `cached` take."""
    address = urlsplit(url)
    return {
        "endpoint": address.hostname,
        "port": address.port,
        "namespace": "aiocache",
        "serializer": JsonSerializer(),
    }


calls = []


async def area(width: int, height: int) -> dict[str, int]:
    """An answer that takes long to compute."""
    calls.append((width, height))
    return {"area": width * height}


async def main() -> None:
    for url in sys.argv[1:]:
        decorated = cached(ttl=600, cache=Cache.REDIS, key_builder=lambda _, *sides: f"area:{sides}", **site(url))(area)
        assert await decorated(6, 7) == {"area": 42}
    assert calls == [(6, 7)]

    async with Cache(Cache.REDIS, **site(sys.argv[1])) as here, Cache(Cache.REDIS, **site(sys.argv[2])) as there:
        await here.multi_set([("a", 1), ("b", [2])], ttl=600)
        assert await there.multi_get(["a", "b", "none"]) == [1, [2], None]
        assert await there.increment("hits", 2) == 2 and await here.delete("hits") == 1
        assert await here.expire("a", 300) and await there.exists("a")


asyncio.run(main())
