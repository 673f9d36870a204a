"""Opens the HTTP port of a replica. Without the setting `http`, the HTTP library is not even imported."""

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

from epaxos.net.tcp import listen_on
from epaxos.node.config import Address
from epaxos.node.monitor.subject import Subject
from epaxos.node.observe.logger import Log


@asynccontextmanager
async def serving_http(name: str, address: Address | None, log: Log) -> AsyncIterator[Subject]:
    """Answer on `address`, if there is one, while the block lasts. Raises as `listen_on`.

    The replica `name` counts as starting, except within `Subject.showing`.
    """
    subject = Subject(name)
    with ExitStack() as stack:
        if address is not None:
            from epaxos.node.monitor.server import serving

            listeners = await listen_on(address, log)
            for listener in listeners:
                host, port = stack.enter_context(listener.socket).getsockname()[:2]
                log.event("http_listening", host=host, port=port)
            stack.enter_context(serving(listeners, subject, log))
        yield subject
