"""The durable state of one replica: a vote or a decision for each index, and a promise for each owner."""

import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from epaxos.protocols.kit import NOP, Batch, Effect, InstanceId, LogView, Payload, Save, SaveSeq, View, index_id

CHOSEN: Final = (1 << 64) - 1
"""The ballot of a decision, which is above all others."""
ERASED_MIN: Final = 16
"""The compacted records that are deleted at a time, besides two for each index that has just executed."""

_BALLOT: Final = struct.Struct(">Q")
_PAIR: Final = struct.Struct(">QQ")
_BASE_KEY: Final = b"f"


class Vote(NamedTuple):
    """What a replica has last accepted for an index."""

    ballot: int
    payload: Payload


class Promised(NamedTuple):
    """A promise about the indices of one owner: no revoker's ballot below `ballot`, and no suggestion up to `upto`."""

    ballot: int = 0
    upto: int = 0


class Log:
    """The records of one replica. Those that are undecided, or not yet on the disk, are also in memory."""

    def __init__(self, n: int, disk: LogView, emit: Callable[[Effect], None]) -> None:
        self.decided = 0
        """Every index up to this one is chosen, and was given to the engine or lies in its snapshot."""
        self.promised = [Promised()] * n
        self.votes: dict[int, Vote] = {}
        self._n = n
        self._disk = disk
        self._emit = emit
        self._base = 0
        """The engine needs no record up to this index."""
        self._erased = 0
        """The records up to this index are deleted."""
        self._saves = 0
        self._unsynced: deque[tuple[int, int]] = deque()
        """(save, index) of the decided indices that are still in memory."""

    def load(self, executed: int) -> None:
        """Read what earlier incarnations have saved above the executed indices."""
        if (record := self._disk.get(_BASE_KEY)) is not None:
            self._base, self._erased = _PAIR.unpack(record)
        self.decided = max(self._base, executed)
        for key, record in self._disk.scan(b"t", b"u"):
            self.promised[key[1]] = Promised(*_PAIR.unpack(record))
        for key, record in self._disk.scan(_key(self.decided + 1), b"n"):
            self.votes[_index(key)] = _decode(record)

    def owner(self, index: int) -> int:
        """Return the replica that may suggest a batch for an index."""
        return (index - 1) % self._n

    def first_of(self, owner: int, after: int) -> int:
        """Return the lowest index of an owner above `after`."""
        return after + 1 + (owner - after) % self._n

    def run(self, first: int, count: int) -> range:
        """Return the indices of a run."""
        return range(first, first + count * self._n, self._n)

    def is_open(self, index: int) -> bool:
        """True if this replica does not know an index to be chosen. Only then may it vote there, or report no vote."""
        return index > self.decided and (index not in self.votes or self.votes[index].ballot != CHOSEN)

    def chosen(self, index: int) -> Payload | None:
        """Return the decision of an index, or None if this replica has no record of it. Raises SpoiledRecord."""
        vote = self.votes.get(index)
        if vote is None and (record := self._disk.get(_key(index))) is not None:
            vote = _decode(record)
        return vote.payload if vote is not None and vote.ballot == CHOSEN else None

    def put(self, indices: list[int], vote: Vote, *, is_urgent: bool) -> None:
        """Save a vote or a decision. Later messages wait for an urgent one."""
        if indices:
            record = _BALLOT.pack(vote.ballot) + (vote.payload.data if isinstance(vote.payload, Batch) else b"")
            self.votes.update(dict.fromkeys(indices, vote))
            self._save(tuple((_key(index), record) for index in indices), is_urgent=is_urgent)

    def promise(self, ballot: int, upto: int) -> None:
        """Raise the promise for the owner of `upto`."""
        owner = self.owner(upto)
        old = self.promised[owner]
        if (new := Promised(max(old.ballot, ballot), max(old.upto, upto))) != old:
            self.promised[owner] = new
            self._save(((b"t" + bytes([owner]), _PAIR.pack(*new)),))

    def advance(self) -> Payload | None:
        """Raise `decided` by one and return the decision there, or return None if that index is open."""
        if self.is_open(self.decided + 1):
            return None
        self.decided += 1
        self._unsynced.append((self._saves, self.decided))
        return self.votes[self.decided].payload

    def on_durable(self, mark: int) -> None:
        """Drop from memory the decisions that the disk has."""
        while self._unsynced and self._unsynced[0][0] <= mark:
            del self.votes[self._unsynced.popleft()[1]]

    def compact(self, base: int) -> None:
        """Let `erase` delete the records up to an index."""
        self._base = max(self._base, base)

    def install(self, base: int) -> None:
        """Let the next incarnation begin after an index, which a peer's snapshot covers."""
        self.compact(base)
        self._save(((_BASE_KEY, _PAIR.pack(self._base, self._erased)),))

    def erase(self, executed: int) -> None:
        """Delete some compacted records, now that so many indices have executed. All at once would delay commands.

        The base is saved with them. A replica that had lost it would report no vote where it has deleted one.
        """
        gone = range(self._erased + 1, min(self._base, self._erased + ERASED_MIN + 2 * executed) + 1)
        if gone:
            self._erased = gone[-1]
            self._save(((_BASE_KEY, _PAIR.pack(self._base, self._erased)),), tuple(map(_key, gone)), is_urgent=False)

    def _save(
        self, puts: tuple[tuple[bytes, bytes], ...], drops: tuple[bytes, ...] = (), *, is_urgent: bool = True
    ) -> None:
        self._saves += 1
        self._emit(Save(puts=puts, drops=drops, write_seq=SaveSeq(self._saves), urgent=is_urgent))


class MenciusView(View):
    """Tells the engine which index a record belongs to, so that a checkpoint can replace a damaged one."""

    def place(self, key: bytes) -> InstanceId | None:
        return index_id(_index(key)) if key[:1] == b"m" else None


def _key(index: int) -> bytes:
    return b"m" + index.to_bytes(8, "big")


def _index(key: bytes) -> int:
    return int.from_bytes(key[1:], "big")


def _decode(record: bytes) -> Vote:
    data = record[_BALLOT.size :]
    return Vote(_BALLOT.unpack_from(record)[0], Batch(data) if data else NOP)
