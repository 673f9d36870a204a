"""The state of a replicated object, and its snapshots. A snapshot has one chunk for each attribute."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from epaxos import cbor
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import schema_of
from epaxos.machines.interface import FrozenChunks

T = TypeVar("T", bound=Replicated)


class ObjectState(Generic[T]):
    """Holds the instance of a replicated class, and saves and loads its attributes."""

    def __init__(self, make: Callable[[], T]) -> None:
        """`make` returns a new instance. Raises TypeError or ValueError if that cannot be saved."""
        self._make, self._codec = make, schema_of(make).codec
        self.object = make()
        self.name = self.object.machine_name or type(self.object).__name__
        self.is_legacy = True
        """True until a write of cluster version 4 is applied. Snapshots have the format of 0.2.0 until then."""
        self.freeze()

    @property
    def snapshot_version(self) -> int:
        """The `StateMachine.snapshot_version` of the snapshot that `freeze` would give now."""
        return self.object.snapshot_version

    def freeze(self, extra: Any = None) -> FrozenChunks:
        """Return the snapshot of this moment. Raises TypeError."""
        chunks, seen = [], set[int]()
        for name, value in sorted(vars(self.object).items()):
            try:
                chunks.append(b"\x82" + cbor.dumps(name) + self._codec.dumps(value, seen))
            except (TypeError, ValueError) as error:
                raise TypeError(f"{type(self.object).__name__}.{name}: {error}") from None
        return FrozenChunks(chunks)

    def load(self, chunks: Iterable[bytes]) -> Any:
        """Replace `object` by the one in a snapshot, and return the `extra` that `freeze` was given."""
        self.object = self._make()
        vars(self.object).update(map(self._codec.loads, chunks))


def state_of(cls: type[T], chunks: Iterable[bytes]) -> T:
    """Return a plain, local instance with the state in the `chunks` of a `Snapshot`."""
    state = ObjectState(cls)
    state.load(chunks)
    return state.object
