"""The conflict index: which registered instances a batch conflicts with, as one slot for each lane.

For every key hash and lane, the index holds the highest slot that writes the key, and the highest slot that only reads
it. The dependencies of a batch are the maxima over its keys: a read depends on the writes, and a write on both writes
and reads. A vector stands for every conflicting instance up to its slots (D1). Extra dependencies only delay a command.
If a dependency were missing, two conflicting commands could each omit the other, and replicas would run them in
different orders.

An instance is *registered* once it is in the index. `initDep` is the dependencies that its coordinator proposes. A
recovery may decide a *NOP* in place of the command.

**No command is ordered only through another command** (D5). Say that w, x and z write one key, in that order, and x
depends on w. It is not enough that z depends on x: x may become a NOP, which has no dependencies, and replicas could
then run w and z in either order. Reads in the log are registered too. Otherwise a later write would not depend on them,
and two readers could see two writes in opposite orders.

**An instance stays in the index after it executes or becomes a NOP** (D3). Another replica may not have executed it
yet, and would run a later command first. Recovery relies on this rule too. Say that B proposes y, which reaches only E,
and becomes a NOP without E's knowledge. B drops y, and acknowledges A's conflicting x without naming y. A decides x on
the fast path, and A and B fall silent. A recovery of x finds y at E, and neither instance depends on the other. It
reasons: "B had y first and would have named it, so x had no fast quorum", and drops an acknowledged write (S45).

Only `garbage_collect` removes ids: those up to a *low watermark*, a vector of instances that a majority has in its
snapshots. That is safe because the caller joins the watermark into every `initDep` and acknowledgement, so these still
cover the removed ids (D6). The index takes up to 2n words for every key that was used since the watermark.

`PyConflictIndex` is the pure twin of `ext/conflicts.pyx`. `ConflictIndex` is the compiled class if that is built.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from epaxos.accel import choose
from epaxos.command import HEADER, READ, WHOLE, Batch
from epaxos.ids import MAX_SLOT, InstanceId, ReplicaId, Vector, join
from epaxos.packing import walk

NO_LANE: Final = -1
SWEEP: Final = 4
"""How many stored keys `tidy` checks for garbage collection, for each key that is registered.

The number is above 1, so that old keys are freed faster than new keys arrive.
"""


class PyConflictIndex:
    """All registered instances of one epoch of `n` lanes, by the keys that they touch. The epoch of an id is ignored.

    Methods raise ValueError for an id whose lane or slot is out of range, and ProtocolError for a malformed batch. The
    index is unchanged after either error.
    """

    __slots__ = ("_all", "_keys", "_low_watermark", "_n", "_unswept", "_whole")

    def __init__(self, n: int) -> None:
        if n < 1:
            raise ValueError(f"{n} lanes")
        self._n = n
        self._keys: dict[int, tuple[list[int], list[int]]] = {}
        """Key hash -> (each lane's highest slot that writes the key, each lane's highest slot that reads it).

        The READ flag of a batch entry, 0 or 1, serves as the index into that pair.
        """
        self._all: tuple[list[int], list[int]] = ([0] * n, [0] * n)
        """Each lane's highest write slot and read slot, over all instances.

        A command that touches the whole state conflicts with these slots.
        """
        self._whole: tuple[list[int], list[int]] = ([0] * n, [0] * n)
        """Each lane's highest write slot and read slot among the commands that touch the whole state.

        Every command is checked against these slots.
        """
        self._low_watermark: Vector = (0,) * n
        """The ids up to this vector are garbage-collected, and are never reported as conflicts."""
        self._unswept: dict[int, tuple[list[int], list[int]]] = {}
        """The keys that `tidy` has yet to check for garbage collection, moved here from `_keys`.

        A key is in only one of the two maps.
        """

    def lead(self, id_: InstanceId, batch: Batch) -> Vector:
        """Register a new instance at its coordinator, and return its conflicts as the dependencies to propose.

        The result includes the coordinator's own lane, since no other replica orders the instance after the earlier
        instances of that lane (D2). Raises ValueError if `id_` is not above all those earlier instances.
        """
        self._check_id(id_)
        if id_.slot <= max(self._all[0][id_.lane], self._all[READ][id_.lane], self._low_watermark[id_.lane]):
            raise ValueError(f"{id_} is not above the ids of its lane registered before")
        deps = self.conflicts(batch)
        self._add(id_, batch)
        return deps

    def preaccept(self, id_: InstanceId, batch: Batch, init_dep: Vector) -> Vector:
        """Register another replica's instance, and return `init_dep` joined with the conflicts known here.

        The entry for the instance's own lane stays as its coordinator set it (D2), because PreAccepts may overtake each
        other. If A.6 arrives before A.5, the acknowledgement of A.5 would otherwise name A.6, which covers A.5 itself.
        """
        self._check_id(id_)
        self._check_vector(init_dep)
        deps = join(init_dep, self.conflicts(batch, id_.lane))
        self._add(id_, batch)
        return deps

    def register(self, id_: InstanceId, batch: Batch) -> None:
        """Add an instance, so that later conflicting batches depend on it. Idempotent; ids may come in any order."""
        self._check_id(id_)
        self._add(id_, batch)

    def conflicts(self, batch: Batch, skip_lane: ReplicaId = NO_LANE) -> Vector:
        """Return the conflicts of `batch` without registering it. The entry for `skip_lane` is 0.

        An entry at or below the low watermark is 0 too, even if `tidy` has not yet removed its key. The caller covers
        those garbage-collected ids by adding the watermark to the dependencies.
        """
        columns = [[0] * self._n, self._whole[0]]
        for hash_, _, _, _, flags in walk(batch.data, HEADER.size):
            slots = self._all if flags & WHOLE else self._slots(hash_) or self._whole
            columns += slots[:1] if flags & READ else (*slots, self._whole[READ])
        deps = [
            slot if slot > low_watermark else 0
            for slot, low_watermark in zip(map(max, *columns), self._low_watermark, strict=True)
        ]
        if 0 <= skip_lane < self._n:
            deps[skip_lane] = 0
        return tuple(deps)

    def garbage_collect(self, low_watermark: Vector) -> None:
        """Stop reporting the ids up to `low_watermark` as conflicts, even if they are registered later.

        The watermark never falls, since the keys below it may be gone.

        Visiting all keys now would stall every command. So `tidy` frees the unneeded keys later, a few with each
        registration, and a new sweep begins only once the previous sweep has ended. Raises ValueError for a vector of
        the wrong shape.
        """
        self._check_vector(low_watermark)
        self._low_watermark = join(self._low_watermark, low_watermark)
        if not self._unswept:
            self._unswept = self._keys
            self._keys = {}

    def tidy(self, count: int) -> None:
        """Check `count` more keys for garbage collection, and drop those without an id above the low watermark.

        Every registration calls this method. Call it directly only for an index that gets no more registrations.
        """
        for _ in range(min(count, len(self._unswept))):
            key_hash, slots = self._unswept.popitem()
            if tuple(map(max, self._low_watermark, *slots)) != self._low_watermark:
                self._keys[key_hash] = slots

    def copy(self) -> PyConflictIndex:
        """Return an independent copy."""
        clone = PyConflictIndex(self._n)
        clone._keys = {key_hash: (writes[:], reads[:]) for key_hash, (writes, reads) in self._keys.items()}
        clone._unswept = {key_hash: (writes[:], reads[:]) for key_hash, (writes, reads) in self._unswept.items()}
        clone._all = (self._all[0][:], self._all[1][:])
        clone._whole = (self._whole[0][:], self._whole[1][:])
        clone._low_watermark = self._low_watermark
        return clone

    def __len__(self) -> int:
        """Return the number of keys in memory."""
        return len(self._keys) + len(self._unswept)

    def _slots(self, key_hash: int) -> tuple[list[int], list[int]] | None:
        return self._keys.get(key_hash) or self._unswept.get(key_hash)

    def _check_id(self, id_: InstanceId) -> None:
        if not (0 <= id_.lane < self._n and 1 <= id_.slot <= MAX_SLOT):
            raise ValueError(f"{id_} has no place in an index of {self._n} lanes")

    def _check_vector(self, vector: Vector) -> None:
        if len(vector) != self._n or not all(0 <= slot <= MAX_SLOT for slot in vector):
            raise ValueError(f"{vector} is not a vector of {self._n} lanes")

    def _add(self, id_: InstanceId, batch: Batch) -> None:
        _, slot, lane = id_
        for hash_, _, _, _, flags in walk(batch.data, HEADER.size):
            if self._unswept:
                self.tidy(SWEEP)
            mode = flags & READ
            if flags & WHOLE:
                slots = self._whole
            else:
                slots = self._slots(hash_) or self._keys.setdefault(hash_, ([0] * self._n, [0] * self._n))
            slots[mode][lane] = max(slots[mode][lane], slot)
            self._all[mode][lane] = max(self._all[mode][lane], slot)


if TYPE_CHECKING:
    ConflictIndex = PyConflictIndex
else:
    ConflictIndex = choose("conflicts", "ConflictIndex", PyConflictIndex)
