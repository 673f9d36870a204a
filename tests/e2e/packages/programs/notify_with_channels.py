"""channels-redis: tell a group of consumers at two sites, through its sorted sets and through publishing."""

import asyncio
import sys

from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer


async def subscribed(layer: RedisChannelLayer | RedisPubSubChannelLayer) -> None:
    """The layer does not wait for the reply to a SUBSCRIBE. A channel that hears shows that the earlier ones do."""
    channel = await layer.new_channel()
    heard = asyncio.create_task(layer.receive(channel))
    while not heard.done():
        await layer.send(channel, {"type": "hello"})
        await asyncio.wait([heard], timeout=0.1)
    assert heard.result() == {"type": "hello"}


async def main() -> None:
    for kind in (RedisChannelLayer, RedisPubSubChannelLayer):
        here, there = (kind(hosts=[url], prefix=kind.__name__) for url in sys.argv[1:])
        mine, theirs, gone = await here.new_channel(), await there.new_channel(), await there.new_channel()
        for layer, channel in ((here, mine), (there, theirs), (there, gone)):
            await layer.group_add("room", channel)
        await there.group_discard("room", gone)
        await asyncio.gather(subscribed(here), subscribed(there))
        for number in range(10):
            await here.group_send("room", {"type": "chat", "number": number})
        for layer, channel in ((here, mine), (there, theirs)):
            assert [(await layer.receive(channel))["number"] for _ in range(10)] == list(range(10))
        await here.send(gone, {"type": "whisper"})
        assert await there.receive(gone) == {"type": "whisper"}
        await here.flush()
        await there.flush()


asyncio.run(main())
