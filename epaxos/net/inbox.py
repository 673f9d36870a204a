"""The queue of the engine's inputs since its last turn.

The links and the driver put inputs, and the driver takes them all for the next turn, in the order of arrival. The inbox
never drops or refuses an input. It is bounded by backpressure: inbound connections stop reading while it is full.
"""

from collections.abc import Callable

from epaxos.engine.turn import Input


class Inbox:
    """Collects the inputs for the next turn. It is not thread-safe."""

    def __init__(
        self,
        *,
        max_messages: int,
        max_bytes: int,
        ring: Callable[[], None] = lambda: None,
    ) -> None:
        """`ring` is called when an input is put into the empty inbox, to schedule a turn."""
        self._max_messages = max_messages
        self.max_bytes = max_bytes
        self.is_held = False
        """True while the engine asks that no peer be read, however few inputs wait."""
        self._inputs: list[Input] = []
        self._bytes = 0
        self._ring = ring
        self._waiting: list[Callable[[], None]] = []
        """The callbacks that resume the paused connections."""

    def put(self, item: Input, size_bytes: int = 0) -> None:
        """Append an input, which counts `size_bytes` against the limit. A connection checks `is_full` afterwards."""
        if not self._inputs:
            self._ring()
        self._inputs.append(item)
        self._bytes += size_bytes

    def take(self) -> list[Input]:
        """Remove and return all inputs. Paused connections resume, unless the inbox is held."""
        inputs, self._inputs, self._bytes = self._inputs, [], 0
        if self._waiting:
            self._go_on()
        return inputs

    def hold(self, held: bool) -> None:
        """Make the inbox count as full whatever it holds, or end that. The engine decides this in each turn."""
        self.is_held = held
        self._go_on()

    def _go_on(self) -> None:
        if not self.is_held:
            waiting, self._waiting = self._waiting, []
            for go_on in waiting:
                go_on()

    def is_full(self) -> bool:
        """True while connections from peers should not be read."""
        return len(self._inputs) >= self._max_messages or self._bytes >= self.max_bytes or self.is_held

    def call_with_room(self, go_on: Callable[[], None]) -> None:
        """Call `go_on` once, when the engine has taken the waiting inputs and the inbox is not held."""
        self._waiting.append(go_on)
