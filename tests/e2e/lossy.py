"""A way to a replica that loses one reply: the command has taken effect, and its client cannot know."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


class LossyWay:
    """Closes the connection instead of handing on the first reply after a command with `marker` in it."""

    def __init__(self, port: int, marker: bytes) -> None:
        self.port = 0
        """Where clients connect."""
        self.lost = False
        self._replica_port = port
        self._marker = marker

    async def serve(self, client: trio.SocketStream) -> None:
        """One connection."""
        replica = await trio.open_tcp_stream("127.0.0.1", self._replica_port)
        async with client, replica, trio.open_nursery() as nursery:
            marked = trio.Event()
            nursery.start_soon(self._there, client, replica, marked, nursery.cancel_scope)
            async for data in replica:
                if marked.is_set() and not self.lost:
                    self.lost = True
                    break
                await client.send_all(data)
            nursery.cancel_scope.cancel()

    async def _there(
        self, client: trio.SocketStream, replica: trio.SocketStream, marked: trio.Event, scope: trio.CancelScope
    ) -> None:
        try:
            async for data in client:
                if self._marker in data:
                    marked.set()
                await replica.send_all(data)
        except trio.BrokenResourceError:
            pass
        scope.cancel()


@asynccontextmanager
async def lossy_way(port: int, marker: bytes) -> AsyncIterator[LossyWay]:
    """A way to the replica at this port of 127.0.0.1, open while the block runs."""
    way = LossyWay(port, marker)
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        way.port = listener.socket.getsockname()[1]
        nursery.start_soon(trio.serve_listeners, way.serve, [listener])
        yield way
        nursery.cancel_scope.cancel()
