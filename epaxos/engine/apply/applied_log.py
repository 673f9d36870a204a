"""The record of what has executed here: restarts continue from it, and users iterate it.

Groups (whole strongly connected components) are numbered as they execute. Each turn writes one *apply mark* with the
ids of its groups, under the number of the last one. It is written after the decisions it rests on, so every mark that
survives a crash speaks only of decisions that survived as well.

Once no consumer will read them any more, marks are deleted, a few with each new one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import cbor2

from epaxos import cbor
from epaxos.command import HEADER, READ, SESSION_OPEN_OP, Batch, Command, Payload
from epaxos.engine.epochs.position import CheckpointPosition
from epaxos.errors import LogTruncated
from epaxos.execution.interface import SccIds
from epaxos.ids import InstanceId
from epaxos.packing import decode_run
from epaxos.protocols.interface import LogView
from epaxos.storage.damage import damaged, newer

APPLIED: Final = b"a"
"""Key: the letter and the number of the last group (u64, big-endian). Value: CBOR [version, [group, …], [void, …]], a
group being [[epoch, slot, lane], …], and a void command [number of its group, its place in the group]."""
APPLIED_END: Final = b"b"
VERSION: Final = 1
CUT: Final = APPLIED + bytes(8)
"""Key of the record that says what is deleted. It sorts before all marks. Value: CBOR [version, group, cursor]: marks
up to that group are deleted, and no command in them has a higher cursor."""
CUT_VERSION: Final = 2
"""0.1.0 takes the record for an apply mark, and refuses its version."""

RESULTS: Final = b"r"
"""Key: as above. Value: CBOR [version, [[origin, incarnation, number of the session, number, result], …]]: the results
that these groups gave to sessions. Only for a machine with a database, which does not run the commands again."""
RESULTS_END: Final = b"s"

DELETED_AT_ONCE: Final = 2
"""The marks that are deleted with each new one. Above 1, so that deletion keeps up."""

GROUP_BITS: Final = 32
"""A cursor is the group's number and, in the lower bits, the command's place in the group, from 1."""

Recall = Callable[[int, InstanceId], Payload | None]
"""`EpochLog.payload`."""
Recorded = tuple[int, list[SccIds], set[tuple[int, int]]]
"""The number of the first group of a mark, its groups, and its void commands."""


class _Fields(NamedTuple):
    cursor: int
    op: int
    keys: tuple[bytes, ...]
    payload: bytes


class LogEntry(_Fields):
    """One executed command, and the tuple `(cursor, op, keys, payload)`.

    Replicas agree on the order of conflicting commands, not on the whole order. `log(after=entry.cursor)` continues
    after the entry at the same replica, also after a restart.
    """

    id: str = ""
    """The same at every replica, and unique in the cluster."""
    checkpoint: int = 0
    """The last checkpoint before the entry. `log(checkpoint=…)` continues from there, at any replica."""


class Gone(NamedTuple):
    """What is deleted."""

    groups: int
    """Marks of groups up to this number."""
    cursor: int
    """That of the last command in them."""


class ExecutedLog:
    """The apply marks of one replica."""

    def __init__(self, log: LogView, recall: Recall, found_max: int) -> None:
        """One scan finds at most `found_max` marks to delete."""
        self._found_max = found_max
        self._log = log
        self._recall = recall
        self.gone = Gone(0, 0)
        value = log.get(CUT)
        if value is not None:
            version, *fields = cbor2.loads(value)
            if version != CUT_VERSION:
                raise newer("the compaction record", version, CUT_VERSION)
            self.gone = Gone(*fields)
        self._is_cut = False
        """True if `gone` is not written yet."""
        self._outdated: deque[int] = deque()
        """The numbers of marks to delete."""
        self._looked_up = 0
        """Marks up to this number are in `_outdated`, or deleted."""
        if self.gone.groups:
            self._find_outdated()

    # -- writing

    def mark(self, last: int, groups: list[SccIds], voids: list[tuple[int, int]]) -> dict[bytes, bytes | None]:
        """Return the records for groups that have executed up to number `last`."""
        records: dict[bytes, bytes | None] = {group_key(APPLIED, last): cbor.dumps([VERSION, groups, voids])}
        if self._is_cut:
            self._is_cut = False
            records.update(cut_record(self.gone))
        for _ in range(min(DELETED_AT_ONCE, len(self._outdated))) if self._outdated else ():
            number = self._outdated.popleft()
            records[group_key(APPLIED, number)] = records[group_key(RESULTS, number)] = None
        if not self._outdated and self._looked_up < self.gone.groups:
            self._find_outdated()
        return records

    def delete(self, gone: Gone) -> None:
        """Delete marks sooner or later, and give consumers no command of them."""
        self.gone, self._is_cut = gone, True
        self._find_outdated()

    def _find_outdated(self) -> None:
        first, last = group_key(APPLIED, self._looked_up + 1), group_key(APPLIED, self.gone.groups + 1)
        found = [_number(key) for key, _ in islice(self._log.scan(first, last), self._found_max)]
        self._outdated.extend(found)
        self._looked_up = found[-1] if len(found) == self._found_max else self.gone.groups

    # -- reading

    def groups(self, begin: int) -> Iterator[Recorded]:
        """Yield the marks from group `begin` on. Raises StorageError at a gap."""
        for key, value in self._log.scan(group_key(APPLIED, begin), APPLIED_END):
            version, groups, voids = cbor2.loads(value)
            if version != VERSION:
                raise newer("the applied record", version, VERSION)
            last = _number(key)
            first = max(begin, last - len(groups) + 1)
            if first > begin:
                raise damaged(f"the applied records {begin} to {first - 1} are missing")
            begin = last + 1
            decoded = [[InstanceId(*id_) for id_ in group] for group in groups[first - last - 1 :]]
            yield first, decoded, {(number, place) for number, place in voids}

    def payload(self, group: int, id_: InstanceId) -> Payload:
        """Return what an id of that group has decided. Raises StorageError if the log lacks it."""
        recalled = self._recall(group, id_)
        if recalled is None:
            raise damaged(f"instance {id_} was executed, and its decision is not in the log")
        return recalled

    def cursor_of(self, checkpoint: int, positions: Sequence[CheckpointPosition]) -> int | None:
        """Return the cursor of a checkpoint, or None if it has not executed here. Raises LogTruncated."""
        if positions and checkpoint < positions[0].number:
            raise LogTruncated(0, self.gone.cursor)
        return next((mark.cursor for mark in positions if mark.number == checkpoint), None)

    def entries(self, after: int, limit: int, positions: Sequence[CheckpointPosition]) -> list[LogEntry]:
        """Return at most `limit` executed commands after cursor `after`, oldest first. Queries have no id.

        `positions` are the checkpoints in the log. Raises LogTruncated if some of the commands are deleted.
        """
        if after < self.gone.cursor:
            raise LogTruncated(after, self.gone.cursor)
        found: list[LogEntry] = []
        for first, groups, voids in self.groups(max(after >> GROUP_BITS, self.gone.groups + 1)):
            for number, group in enumerate(groups, first):
                checkpoint = next((each.number for each in reversed(positions) if each.groups < number), 0)
                for place, (batch, at, command) in enumerate(self._commands(number, group)):
                    cursor = (number << GROUP_BITS) + place + 1
                    if cursor > after and (number, place) not in voids:
                        found.append(_entry(cursor, checkpoint, batch, at, command))
                    if len(found) == limit:
                        return found
        return found

    def _commands(self, number: int, group: SccIds) -> Iterator[tuple[Batch, int, Command]]:
        for id_ in group:
            payload = self.payload(number, id_)
            if isinstance(payload, Batch):
                for at, command in enumerate(decode_run(payload.data, HEADER.size)):
                    yield payload, at, command


def _entry(cursor: int, checkpoint: int, batch: Batch, at: int, command: Command) -> LogEntry:
    own = [each for each in command if each.op < SESSION_OPEN_OP]
    entry = LogEntry(cursor, command[0].op, tuple(each.key for each in own), command[0].payload)
    entry.checkpoint = checkpoint
    if not all(each.flags & READ for each in own):
        entry.id = ".".join(map(str, (*batch.name, at)))
    return entry


def cut_record(gone: Gone) -> dict[bytes, bytes]:
    """Return the record that says what is deleted."""
    return {CUT: cbor.dumps([CUT_VERSION, *gone])}


def group_key(letter: bytes, group: int) -> bytes:
    """Return the key of a record whose last group has that number."""
    return letter + group.to_bytes(8, "big")


def _number(key: bytes) -> int:
    return int.from_bytes(key[1:], "big")
