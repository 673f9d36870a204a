"""A nursery for context managers whose callers expect a plain exception, not an exception group.

The driver, the client port and the clients run background tasks in it, so that `except StorageError` and the like work
around their blocks.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def bare_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises a single error as it is, without an exception group around it.

    Cancellations that come with an error are dropped. Otherwise the cancelled scope would leave the error in a group.
    """
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except BaseExceptionGroup as group:
        errors = group.split(trio.Cancelled)[1] or group
        error = errors.exceptions[0] if len(errors.exceptions) == 1 else errors
    else:
        return
    raise error
