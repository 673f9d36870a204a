"""The dictionary inside a hash, set or sorted set. A large one keeps an `Order` for scans and random choices."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Self

from epaxos.kv.keyspace.order import Order, PyOrder

SMALL: Final = 128
"""The most members that need no `Order`. Results depend on this number, and never on whether an order exists."""
_SPARSE_BYTES: Final = 1024
"""A dictionary with this size for each member is rebuilt: walking it would still cost its former length."""


class Members[V](dict[bytes, V]):
    """member -> value, in the order of arrival. Change it only by the methods that are defined here."""

    __slots__ = ("_order",)

    def __init__(self, items: Mapping[bytes, V] | Iterable[tuple[bytes, V]] = ()) -> None:
        dict.__init__(self, items)
        self._order: PyOrder | None = None
        if len(self) > SMALL:
            self._order = items._order.copy() if isinstance(items, Members) and items._order else Order(self)

    def successor(self) -> Self:
        """Return the value for commands to change from now on, while a snapshot walks along this one.

        The dictionary is copied, since the snapshot reads it. The order is not: only commands use it.
        """
        found = type(self)()
        dict.update(found, self)
        found._order = self._order
        return found

    def __setitem__(self, member: bytes, value: V) -> None:
        if self._order is not None and member not in self:
            self._order.add(member)
        dict.__setitem__(self, member, value)
        if self._order is None and len(self) > SMALL:
            self._order = Order(self)

    def update(self, items: Mapping[bytes, V]) -> None:  # type: ignore[override]  # only this form is used
        """See `dict.update`."""
        if self._order is None and len(self) + len(items) <= SMALL:
            dict.update(self, items)
            return
        for member, value in items.items():
            self[member] = value

    def __delitem__(self, member: bytes) -> None:
        dict.__delitem__(self, member)
        if self._order is not None:
            self._order.remove(member)
            if self.__sizeof__() > _SPARSE_BYTES * (len(self) + 1):
                kept = dict(self)
                self.clear()
                dict.update(self, kept)

    def pop(self, member: bytes, default: None = None) -> V | None:  # type: ignore[override]  # there is a default
        """See `dict.pop`."""
        value = self.get(member)
        if member in self:
            del self[member]
        return value

    def page(self, first: int, count: int) -> tuple[list[bytes], int]:
        """See `PyOrder.page`. There are more than `SMALL` members."""
        assert self._order is not None
        return self._order.page(first, count)

    def at(self, ranks: Sequence[int]) -> list[bytes]:
        """Return the members with these ranks, in an order that depends on the members alone."""
        if self._order is None or len(self) <= SMALL:
            return list(map(sorted(self).__getitem__, ranks))
        return self._order.at(ranks)
