"""Keyspace notifications: what Redis publishes when a key changes.

They come from execution, at each replica for the subscribers there. Other replicas do not know of them, and no reply
depends on them.
"""

from typing import Final

from epaxos.kv.keyspace.channels import Channels

OF_KEY: Final = b"__keyspace@0__:"
"""The channel of the events of a key is this and the key."""
OF_EVENT: Final = b"__keyevent@0__:"
"""The channel of the keys of an event is this and the event."""
REMOVED: Final = b"del"
ENDED: Final = b"expired"


def tell(channels: Channels, key: bytes, event: bytes, *, exists: bool) -> None:
    """Publish that an operation with this event has changed or removed `key`."""
    if not exists and event != ENDED:
        event = REMOVED
    notes = (OF_KEY + key, event, key), (OF_EVENT + event, key, key)
    channels.notify(notes, is_removal=not exists)
