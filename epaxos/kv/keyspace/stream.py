"""The value of a stream: entries in the order of their ids, and groups of consumers that share them.

An id is one number of 128 bits: a time in milliseconds, then a sequence number of 64 bits.
"""

from typing import Final, NamedTuple, Protocol as Interface, Self

from epaxos.kv.keyspace.blocks import Blocks

MAX_ID: Final = (1 << 128) - 1
_INTERNED_MAX: Final = 1024


class Pending(NamedTuple):
    """An entry that was delivered to a consumer and is not acknowledged."""

    consumer: bytes
    delivered_ms: int
    deliveries: int


class _Owned(Interface):
    owner: object

    def copy(self, owner: object) -> Self:
        """Return a copy that this owner may change."""


def _own[T: _Owned](where: dict[bytes, T], name: bytes, owner: object) -> T | None:
    """Return the object of this name to change, or None. It is replaced by a copy unless it is the owner's."""
    found = where.get(name)
    if found is not None and found.owner is not owner:
        found = where[name] = found.copy(owner)
    return found


class Consumer:
    """One consumer of a group."""

    __slots__ = ("owner", "pending", "seen_ms")

    def __init__(self, owner: object, seen_ms: int) -> None:
        self.owner = owner
        self.seen_ms = seen_ms
        """The time of its last command."""
        self.pending: Blocks[None] = Blocks(owner)
        """The ids of its pending entries."""

    def copy(self, owner: object) -> Consumer:
        """Return a copy that this owner may change."""
        found = Consumer(owner, self.seen_ms)
        found.pending = self.pending.copy(owner)
        return found


class Group:
    """Consumers, each of which gets other entries."""

    __slots__ = ("consumers", "entries_read", "last_id", "owner", "pending")

    def __init__(self, owner: object, last_id: int, entries_read: int | None) -> None:
        self.owner = owner
        self.last_id = last_id
        """The id of the last entry that was delivered."""
        self.entries_read = entries_read
        """How many entries the stream had up to there, or None if deleted ones make it unclear."""
        self.pending: Blocks[Pending] = Blocks(owner)
        self.consumers: dict[bytes, Consumer] = {}

    def copy(self, owner: object) -> Group:
        """Return a copy that this owner may change."""
        found = Group(owner, self.last_id, self.entries_read)
        found.pending, found.consumers = self.pending.copy(owner), dict(self.consumers)
        return found

    def see(self, name: bytes, now_ms: int) -> None:
        """Take note of a command of this consumer, which may be new."""
        consumer = _own(self.consumers, name, self.owner)
        if consumer is None:
            self.consumers[name] = Consumer(self.owner, now_ms)
        else:
            consumer.seen_ms = now_ms

    def deliver(self, id_: int, to: Pending) -> None:
        """Make an entry pending for `to.consumer`, which must exist, and for no other consumer."""
        before = self.pending.get(id_)
        if before is None or before.consumer != to.consumer:
            self._forget(id_, before)
            self._consumer(to.consumer).pending.put(id_, None)
        self.pending.put(id_, to)

    def settle(self, id_: int) -> bool:
        """Let an entry be pending no more. Return False if it was not."""
        before = self.pending.get(id_)
        if before is None:
            return False
        self._forget(id_, before)
        return self.pending.remove(id_)

    def dismiss(self, name: bytes) -> int:
        """Remove a consumer with its pending entries. Return how many it had."""
        consumer = self.consumers.pop(name, None)
        if consumer is None:
            return 0
        for id_, _ in consumer.pending.walk(0, MAX_ID):
            self.pending.remove(id_)
        return len(consumer.pending)

    def _forget(self, id_: int, before: Pending | None) -> None:
        if before is not None:
            self._consumer(before.consumer).pending.remove(id_)

    def _consumer(self, name: bytes) -> Consumer:
        consumer = _own(self.consumers, name, self.owner)
        assert consumer is not None, name
        return consumer


class Stream:
    """Entries by id, and groups by name. An empty stream exists."""

    __slots__ = ("_owner", "added", "deleted_id", "entries", "groups", "last_id", "moment")
    moment: int
    """See `store.Hash.moment`."""

    def __init__(self, before: Stream | None = None) -> None:
        """Copy `before`, which must not be changed any more."""
        self._owner = object()
        self.last_id = 0
        """The highest id that there ever was."""
        self.deleted_id = 0
        """The highest id that was deleted, other than by trimming."""
        self.added = 0
        """How many entries there ever were."""
        self.entries: Blocks[bytes] = Blocks(self._owner)
        """id -> the reply with its fields and their values."""
        self.groups: dict[bytes, Group] = {}
        if before is not None:
            self.last_id, self.deleted_id, self.added = before.last_id, before.deleted_id, before.added
            self.entries, self.groups = before.entries.copy(self._owner), dict(before.groups)

    def successor(self) -> Stream:
        """Return the value for commands to change from now on, while a snapshot walks along this one."""
        return Stream(self)

    def new_group(self, name: bytes, last_id: int, entries_read: int | None) -> Group:
        """Create a group. There is none of this name."""
        group = self.groups[name] = Group(self._owner, last_id, entries_read)
        return group

    def change_group(self, name: bytes) -> Group | None:
        """Return a group to change, or None."""
        return _own(self.groups, name, self._owner)

    def add(self, id_: int, fields: bytes) -> None:
        """Add an entry after all others."""
        self.entries.put(id_, fields)
        self.last_id = id_
        self.added += 1

    def delete(self, id_: int) -> bool:
        """Delete an entry. Return False if there is none."""
        if not self.entries.remove(id_):
            return False
        self.deleted_id = max(self.deleted_id, id_)
        return True

    # -- how far a group is. Redis counts in the same way, and does not know either where entries were deleted.

    def read_one(self, group: Group, id_: int) -> None:
        """Let a group go on to this entry, which is the next."""
        if group.entries_read is not None and not self._lacks_after(id_):
            group.entries_read += 1
        else:
            group.entries_read = self._place_of(id_)
        group.last_id = id_

    def lag(self, group: Group) -> int | None:
        """Return how many entries the group has not read, or None if that is unclear."""
        if not self.added:
            return 0
        read = group.entries_read
        if read is None or self._lacks_after(group.last_id):
            read = self._place_of(group.last_id)
        return None if read is None else self.added - read

    def _lacks_after(self, id_: int) -> bool:
        """True if there may be a gap among the entries at this id or after it."""
        return bool(self.entries) and self.deleted_id >= max(id_, self.entries.first)

    def _place_of(self, id_: int) -> int | None:
        """Return how many entries there were up to this id, or None if that is unclear."""
        if not self.added:
            return 0
        if id_ == self.last_id or (not self.entries and id_ < self.last_id):
            return self.added
        first = self.entries.first
        if id_ > first or 0 < first <= self.deleted_id:
            return None
        return self.added - len(self.entries) + (id_ == first)


class PendingBuilder:
    """Adds the pending entries to a stream that is loaded or copied, once it has its entries.

    XREADGROUP shares an id among all groups, and one `Pending` among all entries of a read. Without that sharing,
    pending entries would take six times the memory that they had.
    """

    def __init__(self, stream: Stream) -> None:
        self._entries = stream.entries
        self._deleted: Blocks[None] = Blocks(None)
        """The ids that are pending, although their entries are gone."""
        self._recent: dict[Pending, Pending] = {}

    def add(self, group: Group, id_: int, pending: Pending) -> None:
        """See `Group.deliver`."""
        interned = self._entries.interned(id_) or self._deleted.interned(id_)
        if interned is None:
            self._deleted.put(id_, None)
        if len(self._recent) == _INTERNED_MAX:
            self._recent.clear()
        group.deliver(interned or id_, self._recent.setdefault(pending, pending))
