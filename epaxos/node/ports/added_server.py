"""A server that a program has added to a `Node`, such as that of `serve_clients`."""

from collections.abc import Awaitable, Callable

import trio

from epaxos.node.driver import Driver


class AddedServer:
    """Runs a program's server in each incarnation, while a task of the program waits for it.

    The server is a task of the incarnation, so it keeps no socket or machine alive after a restart. But an error of the
    server goes to the program's task, and does not end the replica.
    """

    def __init__(self, server: Callable[[Driver], Awaitable[None]]) -> None:
        self._server = server
        self._ended = trio.Event()
        self._failure: Exception | None = None
        self._scope = trio.CancelScope()
        self._left: trio.Event | None = None
        """Set when the server's task in the latest incarnation has ended."""

    def start(self, driver: Driver, nursery: trio.Nursery) -> None:
        """Run the server in the nursery of an incarnation, unless `end` was called."""
        if not self._ended.is_set():
            self._scope = trio.CancelScope()
            self._left = trio.Event()
            nursery.start_soon(self._run, driver, self._left)

    async def _run(self, driver: Driver, left: trio.Event) -> None:
        try:
            with self._scope:
                await self._server(driver)
            self.end()
        except Exception as error:  # noqa: BLE001  # `wait` raises it
            self._failure = error
            self.end()
        finally:
            left.set()

    def end(self) -> None:
        """Start the server in no further incarnation, and let `wait` return."""
        self._ended.set()

    async def wait(self) -> None:
        """Return once the server has returned, or no incarnation follows. Raises the error of the server."""
        await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    async def cancel(self) -> None:
        """Cancel the server, and wait until its task has ended, even if the caller is cancelled."""
        self._scope.cancel()
        if self._left is not None:
            with trio.CancelScope(shield=True):
                await self._left.wait()
