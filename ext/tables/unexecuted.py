"""The known, unexecuted instances by the keys that they touch.

A *target* of a batch is a key index that may hold nodes which conflict with it. Target 0 has the nodes that touch the
whole state, target 1 has all nodes, and each further one has the nodes of one entry's key.

Most keys have a *sole* node, and need no key index. The hash table cannot hold objects, so it names a node or a key
index by a *handle*. The word of a key is `handle << 2`, plus one of `SOLE_READER`, `SOLE_WRITER` and `SHARED`.
"""

from typing import Any

import cython

from epaxos.ids import Vector

if not cython.compiled:
    from epaxos._ext.raw import ssize, u64
    from epaxos._ext.tables.hash_table import HashTable
    from epaxos._ext.tables.nodes import Node
    from epaxos._ext.tables.nodes_by_key import KeyIndex
    from epaxos._ext.tables.touch import Touch

SOLE_READER = cython.declare(u64, 1)
SOLE_WRITER = cython.declare(u64, 2)
SHARED = cython.declare(u64, 3)

AHEAD = cython.declare(ssize, 16)
"""How many entries ahead a pass over a batch asks for the cells of keys, so that their cache misses overlap."""
KEPT_KEYS = cython.declare(ssize, 1024)
"""The table keeps room for this many keys when it empties. Under load it empties and fills all the time."""


@cython.final
@cython.cclass
class Unexecuted:
    """All nodes of an executor with `n` lanes."""

    _n: ssize
    _whole: KeyIndex  # the nodes that touch the whole state instead of single keys
    _all: KeyIndex  # all nodes. A node counts as a writer here if it writes anything
    _keys: HashTable
    _held: list[Any]  # the node or key index of each handle, or None
    _free: list[int]  # the handles that are not in use

    def __init__(self, n: ssize) -> None:
        self._n = n
        self._whole = KeyIndex(n)
        self._all = KeyIndex(n)
        self._keys = HashTable(16)
        self._held = []
        self._free = []

    @cython.cfunc
    @cython.exceptval(-1)
    def add(self, node: Node) -> cython.bint:
        """Index a node under every key that it touches. Return True if a parked node waits for it."""
        touch = node.touch
        node.handle = self._hold(node)
        is_wanted = self._all.add(node, touch.writes)
        if touch.has_whole():
            is_wanted |= self._whole.add(node, touch.whole_write)
        if 2 * (self._keys.count + touch.count) > self._keys.capacity:
            self._keys.resize(4 * (self._keys.count + touch.count))
        for entry in range(touch.count):
            if touch.is_whole(entry):
                continue
            cell = self._find(touch, entry)
            word = self._keys.word(cell)
            if word == 0 or self._named(word) is node:
                kind = SOLE_WRITER if touch.is_write(entry) else SOLE_READER
                self._keys.put(cell, touch.key(entry), max(word, node.handle << 2 | kind))
            else:
                node.share(touch.key(entry))
                is_wanted |= self._share(cell).add(node, touch.is_write(entry))
        return is_wanted

    @cython.cfunc
    def remove(self, node: Node) -> None:
        """Forget a node, and the keys that no other node touches."""
        touch = node.touch
        self._all.remove(node)
        if touch.has_whole():
            self._whole.remove(node)
        for entry in range(touch.count):
            cell = self._find(touch, entry)
            word = self._keys.word(cell)
            if word == 0 or touch.is_whole(entry):
                continue
            if word & 3 == SHARED:
                key_index: KeyIndex = self._named(word)
                key_index.remove(node)
                if key_index.writers or key_index.readers:
                    continue
                self._release(word >> 2)
            self._keys.remove(cell)
        self._release(node.handle)
        if self._keys.capacity > 32 * (self._keys.count + KEPT_KEYS):
            self._keys.resize(8 * (self._keys.count + KEPT_KEYS))

    @cython.cfunc
    @cython.inline
    def target(self, node: Node, number: ssize) -> KeyIndex | None:
        """Return a target of a node, or None if no other node can be in it."""
        touch = node.touch
        if number == 0:
            return self._whole
        if number == 1:
            return self._all if touch.has_whole() else None
        if not node.may_share(touch.key(number - 2)) or touch.is_whole(number - 2):
            return None
        word = self._keys.word(self._find(touch, number - 2))
        return self._named(word) if word & 3 == SHARED else None

    @cython.cfunc
    @cython.exceptval(-1)
    def is_alone(self, node: Node) -> cython.bint:
        """True if a node certainly conflicts with no other. False may be a false alarm."""
        touch = node.touch
        if touch.has_whole() or self._whole.has_conflict(touch.writes):
            return False
        for number in range(2, 0 if node.shared is None else targets(node)):
            key_index = self.target(node, number)
            if key_index is not None and key_index.writers + key_index.readers > 1:
                return False
        return True

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def has_conflict(self, touch: Touch, entry: ssize) -> cython.bint:
        """True if a node conflicts with one entry of a batch that is not indexed."""
        write = touch.is_write(entry)
        if self._whole.has_conflict(write):
            return True
        if touch.is_whole(entry):
            return self._all.has_conflict(write)
        word = self._keys.word(self._find(touch, entry))
        if word & 3 == SHARED:
            key_index: KeyIndex = self._named(word)
            return key_index.has_conflict(write)
        return word != 0 and (write or word & 3 == SOLE_WRITER)

    @cython.cfunc
    @cython.exceptval(-1)
    def has_under(self, touch: Touch, entry: ssize, vector: Vector) -> cython.bint:
        """Like `has_conflict`, but only the nodes under `vector` count."""
        write = touch.is_write(entry)
        if self._whole.has_under(vector, write):
            return True
        if touch.is_whole(entry):
            return self._all.has_under(vector, write)
        word = self._keys.word(self._find(touch, entry))
        if word & 3 == SHARED:
            key_index: KeyIndex = self._named(word)
            return key_index.has_under(vector, write)
        if word == 0 or not (write or word & 3 == SOLE_WRITER):
            return False
        sole: Node = self._named(word)
        return sole.slot <= vector[sole.lane]

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def _find(self, touch: Touch, entry: ssize) -> ssize:
        """Return the cell of an entry's key."""
        if entry + AHEAD < touch.count:
            self._keys.expect(touch.key(entry + AHEAD))
        return self._keys.find(touch.key(entry))

    @cython.cfunc
    def _named(self, word: u64) -> Any:
        """Return the node or the key index that a key's word names."""
        handle: ssize = word >> 2
        return self._held[handle]

    @cython.cfunc
    def _share(self, cell: ssize) -> KeyIndex:
        """Return the key index of a used cell. A key with a sole node gets one now, and that node moves into it."""
        word = self._keys.word(cell)
        if word & 3 == SHARED:
            shared: KeyIndex = self._named(word)
            return shared
        sole: Node = self._named(word)
        sole.share(self._keys.key(cell))
        key_index = KeyIndex(self._n)
        key_index.add(sole, word & 3 == SOLE_WRITER)
        if sole.announced:
            key_index.want(sole.deps, word & 3 == SOLE_WRITER)
        self._keys.put(cell, self._keys.key(cell), self._hold(key_index) << 2 | SHARED)
        return key_index

    @cython.cfunc
    @cython.exceptval(-1)
    def _hold(self, item: object) -> ssize:
        """Return a new handle for a node or a key index."""
        if not self._free:
            self._held.append(item)
            return len(self._held) - 1
        handle: ssize = self._free.pop()
        self._held[handle] = item
        return handle

    @cython.cfunc
    def _release(self, handle: ssize) -> None:
        self._held[handle] = None
        self._free.append(handle)


@cython.cfunc
@cython.exceptval(check=False)
def targets(node: Node) -> ssize:
    """Return the number of targets of a node."""
    return 2 + node.touch.count


@cython.cfunc
@cython.exceptval(check=False)
def writes_at(node: Node, number: ssize) -> cython.bint:
    """True if a node counts as a writer in one of its targets."""
    if number == 0:
        return node.touch.writes
    return node.touch.whole_write if number == 1 else node.touch.is_write(number - 2)
