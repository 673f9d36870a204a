"""Notifications about the state for clients that wait at this replica.

Other replicas do not know who waits here, so no reply and no state may depend on it.
"""

from collections.abc import Callable, Iterable

from epaxos.kv.keyspace import sparse

OnChange = Callable[[bytes], None]
"""Called with a key that has changed, in the middle of a batch: take note of it, and act later."""


class Notifications:
    """Who waits for a change of which key."""

    def __init__(self, look: Callable[[bytes], object]) -> None:
        self.look = look
        """Returns the value of a key as this replica has it now, or None."""
        self.waiting: dict[bytes, dict[OnChange, None]] = {}
        """The listeners of each key, in the order in which they began. It stays the same object."""
        self.popped: dict[bytes, int] = {}
        """For each key of a blocking pop in the last batch: the expiry time that the key had then, if any."""

    def listen(self, keys: Iterable[bytes], on_change: OnChange) -> None:
        """Call `on_change` at every change of one of the keys from now on."""
        for key in keys:
            self.waiting.setdefault(key, {})[on_change] = None

    def leave(self, keys: Iterable[bytes], on_change: OnChange) -> None:
        """Undo `listen`."""
        for key in keys:
            listeners = self.waiting.get(key, {})
            listeners.pop(on_change, None)
            if not listeners:
                sparse.remove(self.waiting, key)

    def notify(self, key: bytes) -> None:
        """Tell the listeners of `key` that it has changed."""
        for on_change in tuple(self.waiting.get(key, ())):
            on_change(key)
