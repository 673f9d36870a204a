"""The state in memory, frozen for a backup. It is the way out for a replica whose records are damaged.

Say that VA is lost for good, and IR lacks a command whose record is damaged at CA. No quorum forms, so the repair
cannot finish, and no backup can be read from CA's disk. But CA has executed that command, so its memory has every write
up to and including it.

No checksum and no second replica has checked that memory, so only an operator may choose it. `Backups` begins the copy,
and `node/backup/export.py` reads it between turns.
"""

from collections.abc import Iterator

from epaxos.engine.apply.applier import Applier
from epaxos.engine.snapshot.snapshots import Cutting, SnapshotManifest
from epaxos.errors import Refused


class MemoryCopy:
    """One frozen state. A machine has a single view, so the copy ends when the machine is frozen again."""

    def __init__(self, applier: Applier, cutting: Cutting) -> None:
        self._applier = applier
        self._cutting: Cutting | None = cutting
        self._why_ended = ""
        self.manifest: SnapshotManifest = cutting.manifest
        """The manifest of the copy. Its size and hash are set once `parts` has ended."""

    @property
    def is_open(self) -> bool:
        """True until `end`."""
        return self._cutting is not None

    @property
    def is_ready(self) -> bool:
        """False while the machine's database has yet to commit the frozen state.

        That commit needs only this replica's disk, and no quorum.
        """
        return self._cutting is None or self._applier.unviewed is None

    def parts(self) -> Iterator[bytes]:
        """Yield the parts of the state, as in a snapshot. Raises Refused."""
        while (part := self._next_part()) is not None:
            yield part

    def _next_part(self) -> bytes | None:
        if (cutting := self._cutting) is None:
            raise Refused(self._why_ended)
        try:
            part = next((part for _, part in cutting.cut if part is not None), None)
            if part is None:
                self.manifest = cutting.finished()
            else:
                cutting.count(part)
        except Exception as error:  # noqa: BLE001  # from user code; this may be the last replica, so do not stop
            self.end(unsaved(error))
            raise Refused(self._why_ended) from None
        return part

    def end(self, why: str) -> None:
        """Free the view, so that the machine keeps no old values for it. Further reads are refused with `why`."""
        self._cutting = None
        self._why_ended = self._why_ended or why


def unsaved(error: Exception) -> str:
    """Return the text that says why a state was not saved, for an error that the machine has raised."""
    return f"the state machine cannot be saved: {error!r}"
