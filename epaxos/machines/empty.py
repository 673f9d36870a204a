"""The machine of an engine that reads its log without computing the state."""

from collections.abc import Iterable, Sequence

from epaxos.command import Batch
from epaxos.machines.interface import BatchMachine


class EmptyMachine(BatchMachine):
    """A machine that takes every command and does nothing."""

    def apply_batch(self, batch: Batch, spans: Sequence[int]) -> list[bytes]:
        return [b""] * len(spans)

    def save(self) -> Iterable[bytes]:
        return ()

    def load(self, chunks: Iterable[bytes]) -> None:
        for _ in chunks:
            pass
