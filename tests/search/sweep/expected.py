"""What a data directory must hold, and write batches whose sizes lie on both sides of the thresholds of the store."""

from dataclasses import dataclass, field
from random import Random

from epaxos._ext.records import LARGE_BYTES
from epaxos.storage import lmdb, records, stages, syncer, wal_format
from epaxos.storage.identity import PeerRecord
from epaxos.storage.interface import WriteBatch
from epaxos.storage.records import END_OF_KEYS
from tests.support.conformance import write_batch

STEP_BYTES = wal_format.AHEAD_PAGES * wal_format.PAGE_BYTES
RINGS = (2 * wal_format.BATCHES_USUAL * wal_format.PAGE_BYTES, STEP_BYTES // wal_format.COPIES // 2)
"""Sizes of the ring: it grows for a batch of a few pages, or its file grows by a step when the ring does."""

THRESHOLDS = {
    "page": ("batch", lambda _: wal_format.PAGE_BYTES),
    "system call": ("batch", lambda _: syncer.WRITE_BYTES // wal_format.COPIES),
    "ring grows": ("batch", lambda ring: ring // wal_format.BATCHES_USUAL),
    "ring must grow": ("batch", lambda ring: ring // wal_format.BATCHES_MIN),
    "commit is due": ("batch", lambda ring: int(ring * stages.TAKE_SHARE)),
    "largest ring": ("batch", lambda ring: ring * wal_format.GROWTH_MAX // wal_format.BATCHES_MIN),
    "file grows": ("batch", lambda _: STEP_BYTES // wal_format.COPIES),
    "large value": ("value", lambda _: LARGE_BYTES - 1),
    "bytes of a scan": ("value", lambda _: lmdb.SCAN_BYTES - records.CHECKSUM_BYTES),
    "records of a scan": ("records", lambda _: lmdb.SCAN_RECORDS),
    "few keys": ("records", lambda _: stages.FEW_KEYS),
}
"""What each one measures, and the largest size that is still below it."""

NEWEST = b"newest"
"""Each batch stores its mark here. A mark is unique, so it also shows where the batch is in a file."""
KEYS = (b"\0", b"a", b"a\0", b"b", b"disk/", b"e", b"\xff" * records.KEY_BYTES_MAX)


@dataclass
class Model:
    """The records after each write batch that may be the newest on the disk."""

    rng: Random
    states: list[dict[bytes, bytes]] = field(default_factory=lambda: [{}])
    """By `write_seq` of this incarnation. The first is what its start has found."""
    durable: int = 0
    """The newest batch that was acknowledged."""
    vouched: int = 0
    """The newest batch that had been acknowledged when another acknowledged batch was written."""
    reached: int | None = None
    """The count of batches at the start of this incarnation."""
    announced: list[PeerRecord] = field(default_factory=list)
    """What peers may have heard of this disk."""
    met: dict[str, PeerRecord] = field(default_factory=dict)
    _durable_then: list[int] = field(default_factory=lambda: [0])

    def batch(self, measure: str = "value", size: int | None = None) -> WriteBatch:
        """Draw the next write batch, with the size `size` by that measure."""
        rng = self.rng
        puts = [(rng.choice(KEYS), rng.randbytes(rng.choice((0, 1, 100, 5000)))) for _ in range(rng.randrange(3))]
        drops = rng.sample(KEYS, rng.randrange(3))
        if size is not None:
            puts = []
        elif rng.random() < 0.5:
            drops += [key for key in self.states[-1] if key.startswith((b"many", b"sized"))]
        puts.append((NEWEST, b"mark " + rng.randbytes(8)))
        if measure == "records":
            puts += [(b"many %d" % number, rng.randbytes(2)) for number in range(size - 1)]
        elif size is not None:
            key = b"sized %d" % rng.randrange(2)
            puts.append((key + b"\0", b""))  # a scan that pauses after `key` must go on with the very next one
            if measure == "batch":
                size -= _logged_bytes(write_batch(1, [*puts, (key, b"")], drops))
            puts.append((key, (rng.randbytes(251) * (size // 251 + 1))[:size]))
        state = self.states[-1] | dict(puts)
        for key in drops:
            state.pop(key, None)
        self.states.append(state)
        self._durable_then.append(self.durable)
        return write_batch(len(self.states) - 1, puts, drops)

    def acknowledge(self, durable: int) -> None:
        assert self.durable <= durable < len(self.states), f"`durable` went from {self.durable} to {durable}"
        self.durable, self.vouched = durable, self._durable_then[durable]

    def check(self, store) -> int:
        """Assert that the store shows whole batches, with all that were acknowledged. Return the newest of them."""
        marks = [state.get(NEWEST) for state in self.states]
        newest = marks.index(store.get(NEWEST)) if store.get(NEWEST) in marks else -1
        assert newest >= self.durable, f"batch {self.durable} was acknowledged, and the store ends at {newest}"
        state = self.states[newest]
        for first, last in (b"", END_OF_KEYS), sorted(self.rng.sample(KEYS, 2)):
            found = [record for record in store.scan(first, last) if record[0] != b"disk"]
            expected = sorted(record for record in state.items() if first <= record[0] < last)
            assert found == expected, f"a scan differs in {sorted({key for key, _ in {*found} ^ {*expected}})[:9]}"
        for key in KEYS:
            assert store.get(key) == state.get(key), f"a wrong value of {key[:9]!r}"
        return newest

    def begin(self, store) -> None:
        """Check what a start has found. From now on it must stay."""
        newest = self.check(store)
        assert self.reached is None or store.reached == self.reached + newest, "the count of batches is wrong"
        self.states, self._durable_then, self.reached = [self.states[newest]], [0], store.reached
        self.durable = self.vouched = 0


def _logged_bytes(batch: WriteBatch) -> int:
    return len(wal_format.Wal(1, 1, page_bytes=1).place(batch, 1, 0).data) // wal_format.COPIES
