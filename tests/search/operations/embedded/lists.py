"""The state machines of the load `embedded`, and the model of what their users were told."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import epaxos
from epaxos.engine.apply.log_position import OFFSET_BITS
from epaxos.machines.interface import DurableMachine
from tests.search.operations.hosts import PROCESS
from tests.search.operations.ledger import demand
from tests.support.filler import head_of

KEYS: Final = "ab"

Listing = Sequence[tuple[str, str]]
"""The items of one key in their order, each with the result of its write. A plain log has empty results."""


def parse(command: bytes) -> tuple[str, int]:
    """Return the item of a command, and the size to which its result is filled."""
    item, _, size_bytes = head_of(command).decode().partition("+")
    return item, int(size_bytes or 0)


class Lists(epaxos.VersionedMachine):
    """A list for each key. The command `a17` appends that item to the list `a`, and the query `a` returns the list.

    Either may be the head of a `filler`. The command `a17+5000` asks for a result that spaces fill to 5,000 bytes.
    """

    on_work: Callable[[str], None] = staticmethod(lambda method: None)
    """Gets the name of each method that is called, and may let the call take long."""

    def __init__(self) -> None:
        self.lists: dict[str, list[tuple[str, str]]] = {key: [] for key in KEYS}

    def apply(self, command: bytes) -> bytes:
        """Return the position of the new item, and the version under which this code has appended it."""
        item, size_bytes = parse(command)
        items = self.lists.setdefault(item[0], [])
        if len(item) == 1:
            return json.dumps(items).encode()
        self.on_work("apply")
        items.append((item, f"{len(items)} {min(self.version_in_force, self.machine_version)}"))
        return items[-1][1].encode().ljust(size_bytes)

    def listing(self, key: str) -> Listing:
        """Return a copy of a key's list."""
        return [(item, result) for item, result in self.lists.get(key, ())]

    def save(self) -> list[bytes]:
        """Return the state, which each `snapshot_version` wraps once more."""
        self.on_work("save")
        return [b'{"older": ' * self.snapshot_version + json.dumps(self.lists).encode() + b"}" * self.snapshot_version]

    def load(self, chunks: Iterable[bytes]) -> None:
        """Unwrap a state, as far as this code knows the formats."""
        self.on_work("load")
        state, version = json.loads(b"".join(chunks)), 0
        while "older" in state and version < max(self.snapshot_version, self.loads_snapshot_version):
            state, version = state["older"], version + 1
        self.lists = state


class StoredLists(Lists, DurableMachine):
    """The same lists in the database of the host."""

    def committed(self) -> bytes:
        """As `DurableMachine.committed`."""
        position, state = (PROCESS.get().host.commits or [(b"", json.dumps(Lists().lists).encode())])[-1]
        self.lists = json.loads(state)
        return position

    def commit(self, position: bytes) -> None:
        """As `DurableMachine.commit`."""
        if not PROCESS.get().is_killed:
            PROCESS.get().host.commits.append((position, json.dumps(self.lists).encode()))

    def close(self) -> None:
        """As `DurableMachine.close`."""


class Known(NamedTuple):
    """What a user knows of a write that took effect."""

    result: str
    after: str
    """An item of the same key that must come earlier, or an empty text."""


class Journal:
    """The outcomes of all writes, across restores."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self.known: dict[str, Known] = {}
        """The items that were acknowledged or read, and that no restore may have lost."""
        self.rejected: set[str] = set()
        self.losable: set[str] = set()
        """The items that a restored backup need not have had."""
        self.oversized: set[int] = set()
        """The numbers of the items whose results are so large, in so large a batch, that the log may lack them."""
        self._ids: dict[str, str] = {}
        self._offsets: dict[str, int] = {}

    def new_item(self, key: str) -> str:
        """Return an item of this key that is about to be sent."""
        self.sent.append(f"{key}{len(self.sent)}")
        return self.sent[-1]

    def due(self, key: str) -> dict[str, Known]:
        """Return the items that a read of this key must give from now on."""
        return {item: known for item, known in self.known.items() if item[0] == key}

    def check(self, listing: Listing, due: Mapping[str, Known], where: str) -> None:
        """Check the answer to a read, which later reads must then agree with. Raises Violation."""
        places = {item: place for place, (item, _) in enumerate(listing)}
        demand(len(places) == len(listing), f"a write was applied twice: at {where}")
        demand(self.rejected.isdisjoint(places), f"a rejected write was applied: at {where}")
        for item, (result, after) in due.items():
            demand(item in places, f"a read misses an acknowledged write: {item} at {where}")
            demand(listing[places[item]][1] == result, f"a write had another result: {item} at {where}")
            demand(places.get(after, -1) < places[item], f"writes are reordered: {item} before {after} at {where}")
        for (after, _), (item, result) in zip([("", ""), *listing], listing, strict=False):
            self.known.setdefault(item, Known(result, after))

    def count_from(self, checkpoint: int) -> None:
        """Note the restore of a state machine's backup, whose snapshot is of this checkpoint.

        Such a backup has no later checkpoint, so all its entries count from this one. Say that the snapshot is of
        checkpoint 1, and a key has two entries after it, and a third after checkpoint 2. The first two must keep their
        offsets. The third gets the next offset after theirs, and its old offset is refused.
        """
        self._offsets = {item: offset for item, offset in self._offsets.items() if offset >> OFFSET_BITS == checkpoint}

    def item_of(self, entry: epaxos.LogEntry) -> str:
        """Return the item of an entry. Raises Violation if its id is another's, or if it had another offset."""
        item, _ = parse(entry.payload)
        demand(self._ids.setdefault(entry.id, item) == item, f"two entries have one id: {entry.id}, of {item}")
        is_same = not entry.offset or self._offsets.setdefault(item, entry.offset) == entry.offset
        demand(is_same, f"an entry has two offsets: {item}")
        return item
