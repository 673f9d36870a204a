"""What a native client may keep once no call is under way. `tests/conftest.py` checks it at the end of every test."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps

from epaxos.client import Client


def check_for(client: Client) -> Callable[[], None]:
    """Return a function that asserts that the client is at rest. It keeps no connection of the client alive."""
    waiting = client._session._waiting
    numbers = client._session._numbers
    reserved = client._route.tickets._reserved
    gap = 1 if client._fifo else 0  # the next command of a FIFO client settles the number of one without a reply

    def check() -> None:
        assert not reserved, "a reserved ticket keeps all later commands back"
        assert not waiting, "a caller that has left still waits for a number"
        assert numbers.last - numbers.low_watermark <= gap, "an open number will fill the window of the session"

    return check


def at_rest(client: Client) -> None:
    """Assert that an open client keeps nothing of its calls."""
    check_for(client)()
    link = client._route._link
    assert link is None or link.lost or link.is_idle, "a command is left on the connection"


@contextmanager
def clients_come_to_rest() -> Iterator[None]:
    """At the end of the block, check every client that was closed in it. Calls may outlast their client."""
    checks = []
    close = Client.__aexit__

    @wraps(close)
    async def closing(client, *exception):
        checks.append(check_for(client))
        await close(client, *exception)

    Client.__aexit__ = closing
    try:
        yield
    finally:
        Client.__aexit__ = close
    for check in checks:
        check()
