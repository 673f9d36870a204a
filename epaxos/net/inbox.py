"""What waits for the engine: everything that happened since its last turn, in order and bounded."""

from __future__ import annotations

from collections.abc import Callable

from epaxos.engine.turn import Input


class Inbox:
    """Filled by every task of the shell, emptied by the engine's."""

    def __init__(
        self,
        *,
        max_messages: int,
        max_bytes: int,
        ring: Callable[[], None] = lambda: None,
    ) -> None:
        """`ring` is called when something was put, and nothing waited before."""
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self.is_held = False
        self._inputs: list[Input] = []
        self._bytes = 0
        self._ring = ring
        self._waiting: list[Callable[[], None]] = []

    def put(self, item: Input, size_bytes: int = 0) -> None:
        """Add what happened. A link looks at `is_full` afterwards."""
        if not self._inputs:
            self._ring()
        self._inputs.append(item)
        self._bytes += size_bytes

    def take(self) -> list[Input]:
        """Return everything since the last call. Links that waited for room go on."""
        inputs, self._inputs, self._bytes = self._inputs, [], 0
        if self._waiting:
            self._go_on()
        return inputs

    def hold(self, held: bool) -> None:
        """Keep links waiting whatever room there is, or let them go on. The engine decides that in each turn."""
        self.is_held = held
        self._go_on()

    def _go_on(self) -> None:
        if not self.is_held:
            waiting, self._waiting = self._waiting, []
            for go_on in waiting:
                go_on()

    def is_full(self) -> bool:
        """True while links should not be read."""
        return len(self._inputs) >= self._max_messages or self._bytes >= self._max_bytes or self.is_held

    def call_with_room(self, go_on: Callable[[], None]) -> None:
        """Call `go_on` when the engine has taken what waits here, and may take more."""
        self._waiting.append(go_on)
