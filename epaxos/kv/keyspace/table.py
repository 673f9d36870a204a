"""The table of the key-value machine: a dictionary that can be frozen at once, however large it is.

This is the pure-Python fallback of `ext/table.pxi`.
"""

from collections.abc import Callable, Iterator, Mapping
from weakref import ref

from epaxos.kv.keyspace.order import Order


class PyTable[V](dict[bytes, V]):
    """bytes -> value, in the order of arrival. Change it by the methods that are defined here only."""

    __slots__ = ("_gone", "_keys", "_view")

    def __init__(self) -> None:
        self._keys: list[bytes] = []
        """Every key that is here or in `_gone`, once. It only grows, so a view can walk along it."""
        self._gone: set[bytes] = set()
        self._view: Callable[[], PyView[V] | None] = lambda: None
        """The newest view, while somebody holds it."""

    def freeze(self) -> PyView[V]:
        """Return the present content, to be walked once. It ends the view before."""
        if before := self._view():
            before.end()
        view = PyView(self, self._keys)
        self._view = ref(view)
        return view

    def __setitem__(self, key: bytes, value: V) -> None:
        if view := self._view():
            view.keep(key)
        if key not in self:
            if key in self._gone:
                self._gone.remove(key)
            else:
                self._keys.append(key)
        super().__setitem__(key, value)

    def __delitem__(self, key: bytes) -> None:
        if view := self._view():
            view.keep_removed(key)
        value = super().pop(key)  # held until the table is whole again
        self._gone.add(key)
        if len(self._gone) > len(self) + 8:
            self._keys, self._gone = list(self), set()
        del value

    def pop(self, key: bytes, default: V | None = None) -> V | None:  # type: ignore[override]  # there is a default
        """See `dict.pop`."""
        value = self.get(key, default)
        if key in self:
            del self[key]
        return value

    def clear(self) -> None:
        """See `dict.clear`."""
        if view := self._view():
            for key in self:
                view.keep_removed(key)
        self._keys, self._gone = [], set()
        super().clear()

    def update(self, values: Mapping[bytes, V]) -> None:  # type: ignore[override]  # only this form is used
        """See `dict.update`."""
        for key, value in values.items():
            self[key] = value

    def blank(self, values: Mapping[bytes, object] | None = None) -> dict[bytes, V]:
        """Return an empty mapping, to be filled with `update` and passed to `replace`.

        Compiled, the times of keys lie beside their values. So their mapping is made for that of the `values`.
        """
        return {}

    def replace(self, values: dict[bytes, V]) -> None:
        """Replace the content by that of a mapping from `blank`, which must not be used again."""
        self.clear()
        self.update(values)


class PyKeys[V](PyTable[V]):
    """A table that also keeps its keys in the order of SCAN."""

    __slots__ = ("order",)

    def __init__(self) -> None:
        super().__init__()
        self.order = Order()

    def __setitem__(self, key: bytes, value: V) -> None:
        if key not in self:
            self.order.add(key)
        super().__setitem__(key, value)

    def __delitem__(self, key: bytes) -> None:
        if key in self:
            self.order.remove(key)
        super().__delitem__(key)

    def clear(self) -> None:
        """See `dict.clear`."""
        self.order = Order()
        super().clear()


class PyView[V]:
    """The content of a table at one moment. What changes meanwhile is kept here."""

    def __init__(self, table: PyTable[V], keys: list[bytes]) -> None:
        self._table = table
        self._keys = keys
        self._count = len(keys)
        self._kept: dict[bytes, V | None] = {}
        """For each key that has changed since the view was made: its old value, until the walk has passed it."""
        self._born: set[bytes] = set()
        """The keys in the table that were not there."""
        self._over = False

    def keep(self, key: bytes) -> None:
        """Take note that a key is about to be set."""
        if key not in self._kept and key not in self._born:
            if key in self._table:
                self._kept[key] = self._table[key]
            else:
                self._born.add(key)

    def keep_removed(self, key: bytes) -> None:
        """Take note that a key is about to be removed."""
        self.keep(key)
        self._born.discard(key)

    def end(self) -> None:
        """Let go of everything: there is a later view."""
        self._over = True
        self._kept.clear()
        self._born.clear()

    def __iter__(self) -> Iterator[tuple[bytes, V]]:
        """Yield keys and values. Raises RuntimeError if there is a later view."""
        for at in range(self._count):
            if self._over:
                break
            key = self._keys[at]
            if key in self._kept:
                value, self._kept[key] = self._kept[key], None
            else:
                value = None if key in self._born else self._table.get(key)
            if value is not None:
                yield key, value
        if self._over:
            raise RuntimeError("the state was frozen again, and only the last one can be read")
