"""Remembers the faults that a replica has found outside its engine, for the status and `epaxos health`.

A log line or one client's error is soon forgotten, so each fault stays here until it is repaired.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from epaxos.errors import StorageError
from epaxos.node.observe.logger import Log
from epaxos.storage.damage import CorruptKey, SpoiledRecord
from epaxos.storage.identity import LOST

_SAVE_FIRST: Final = "first save its state with `epaxos backup FILE --from-memory --at NAME`. Then "
"""Precedes all advice to stop a replica. A stop loses the state in memory, which may be the last intact state."""
_REPAIRING: Final = (
    "Keep the replica running, and bring back any that is down: a checkpoint replaces the record, or `epaxos scrub` "
    f"finds it written anew. If it stays damaged for more than some minutes, {_SAVE_FIRST}replace the replica "
    "while a majority serves"
)
_REPLACE: Final = (
    "this replica must be replaced while a majority runs without it: {first}stop it, move its directory aside, start "
    "it on an empty one, and run `epaxos members replace NAME`. Stop no other replica meanwhile, not even a damaged one"
)
"""The advice for a replica that runs, in place of `LOST`. Say that CA and VA each have a damaged page. They still have
their states in memory, and can be replaced one after the other. If both stopped for `epaxos recover`, neither would
start again, and `recover` could read neither."""
_KEEPING: Final = (
    "The replica keeps its other entries, and this alarm until the record is not needed any more. If another replica "
    "has the whole log and `epaxos scrub` finds it sound, replace the replica while a majority serves. Otherwise keep "
    "all directories: `epaxos recover` combines their intact records, but not the originals with the copies that a "
    "replica has fetched, as on a new disk"
)
"""The advice at an archive. Replacing it loses entries: a new disk gets only those after its source's last damage."""


class Findings:
    """The faults that one incarnation has found: damaged records, failed scrubs and failed reloads."""

    def __init__(
        self,
        log: Log,
        repair: Callable[[], tuple[Collection[bytes], Collection[bytes], int]],
        *,
        is_plain_log: bool = False,
        is_archive: Callable[[], bool] = bool,
    ) -> None:
        """`repair` returns `pending`, `incurable` and `repaired` of the engine's `Repair`."""
        self._log = log
        self._repair = repair
        first = "" if is_plain_log else _SAVE_FIRST  # a plain log has no entries in memory
        self._replace = _REPLACE.format(first=first)
        self._is_archive = is_archive
        self._damage = ""
        """The first damage that no checkpoint can repair, with its remedy. It is never cleared: each remedy is a
        restart."""
        self._scrub_failure = ""
        self._scrubs = 0
        self._passes = 0
        """The number of scrubs that could read the records."""
        self.scrubbed_bytes = 0
        """The bytes that the current or the last scrub has read."""
        self.reloads: Callable[[], Mapping[str, bool]] = lambda: {"reload_failed": False, "reload_needed": False}
        """Returns `LiveConfig.status`. Without a client port, a replica follows no reload."""
        self.directory_failure: Callable[[], str] = lambda: ""
        """Returns `PeerRecords.failure`."""
        self.clients: Callable[[], Mapping[str, int]] | None = None
        """Returns the counters of the Redis port, if the replica has one."""

    @property
    def damage(self) -> str:
        """The damage that is not repaired, with its remedy, or an empty text."""
        if self._damage:
            return self._damage
        pending, incurable, _ = self._repair()
        if incurable:
            return f"no checkpoint can repair the damage at the record {min(incurable)!r}. So {self._replace}"
        return f"the record {min(pending)!r} fails its checksum. {self._repairing}" if pending else ""

    @property
    def _repairing(self) -> str:
        return _KEEPING if self._is_archive() else _REPAIRING

    def is_repairing(self, key: bytes) -> bool:
        """True if this damaged record waits for a repair that can succeed."""
        pending, incurable, _ = self._repair()
        return key in pending and key not in incurable

    @contextmanager
    def reading_records(self) -> Iterator[None]:
        """Record any damage that the block meets. The block's error is raised, and the replica runs on.

        So the error's advice, which is for a replica that cannot start, is replaced by advice for a running replica.
        """
        try:
            yield
        except SpoiledRecord as error:  # the engine has been told, and repairs it
            advice = self._replace if isinstance(error, CorruptKey) else self._repairing
            error.args = (f"the record {error.key!r} fails its checksum. {advice[0].upper()}{advice[1:]}",)
            raise
        except StorageError as error:
            self.on_damage(error)
            error.args = (str(error).replace(LOST, self._replace),)
            raise

    def on_damage(self, error: StorageError) -> None:
        """Record damage that only an operator can repair."""
        if not self._damage:
            self._damage = str(error).replace(LOST, self._replace)
            self._log.event("data_damaged", self._damage)

    def on_scrub(self, failure: str) -> None:
        """Record the end of a scrub. `failure` is why it could not read the records, or an empty text."""
        self._scrubs += 1
        self._passes += not failure
        self._scrub_failure = ""
        if failure:
            self.on_scrub_failure(failure)

    def on_scrub_failure(self, failure: str) -> None:
        """Record that a scrub has failed or is overdue. The status shows it until a scrub succeeds."""
        self._scrub_failure = failure
        self._log.event("scrub_failed", failure)

    def status(self) -> dict[str, Any]:
        """Return the fields for the status."""
        scrub = {
            "ended": self._scrubs,
            "passes": self._passes,
            "read_bytes": self.scrubbed_bytes,
            "failure": self._scrub_failure,
            "repaired": self._repair()[2],
        }
        found = {"damage": self.damage, "directory_failure": self.directory_failure(), "scrub": scrub, **self.reloads()}
        return found if self.clients is None else found | {"clients": self.clients()}
