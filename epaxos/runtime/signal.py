"""An auto-reset event, with which synchronous code wakes a task that waits in a loop."""

import trio


class Signal:
    """A flag that one task waits for and clears, and that any code in the same trio run may set.

    A `set` while no task waits is not lost. Several of them before the next `wait` count as one.
    """

    __slots__ = ("_lot", "_set")

    def __init__(self) -> None:
        self._set = False
        self._lot = trio.lowlevel.ParkingLot()

    def set(self) -> None:
        """Set the flag: wake the waiting task, or let the next `wait` return at once."""
        if not self._set:
            self._set = True
            self._lot.unpark_all()

    async def wait(self) -> None:
        """Return once the flag is set, and clear it. The call is always a trio checkpoint."""
        if self._set:
            await trio.lowlevel.checkpoint()
        else:
            await self._lot.park()
        self._set = False
