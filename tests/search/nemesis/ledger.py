"""What the clients were told, and its comparison with the lists of parcels that the sites hold."""

import math
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

KEYS = ("north", "south", "west", "")
"""The depots. The empty text stands for commands that name no key."""
ERRORS = ("Rejected", "Applied", "Unknown", "Refused", "LogTruncated", "TimeoutError")
"""The errors that a call may raise. TimeoutError says that the program has cancelled the call."""


class Wrong(Exception):
    """A guarantee is broken."""


class Stuck(Exception):
    """The cluster has not recovered in time."""


def demand(holds, *words):
    if not holds:
        raise Wrong(" ".join(map(str, words)))


@dataclass
class Write:
    parcel: int
    keys: list[str]
    size: int
    began_s: float
    ended_s: float = math.inf
    outcome: str = "unknown"
    """Or `done`, `rejected`, `refused`, or `dropped` by a restore."""
    places: list[int] | None = None
    """The result of a machine: the parcel's index in the list of each key."""


class Read(NamedTuple):
    key: str
    began_s: float
    ended_s: float
    last: int | None
    """The parcel at the end of the list."""


class Entry(NamedTuple):
    parcel: int
    refused: bool
    id: str
    offset: int | None
    checkpoint: int
    machine_version: int


class Ledger:
    def __init__(self):
        self.writes, self.reads = {}, []
        self._facts, self._runs = {}, []
        self._longest = {key: [] for key in KEYS}

    def new_write(self, keys, size, now_s):
        write = Write(len(self.writes) + 1, keys, size, now_s)
        self.writes[write.parcel] = write
        return write

    def new_run(self, key):
        """Return a list to which a consumer adds (time, parcel) for as long as it expects no gap."""
        self._runs.append((key, run := []))
        return run

    def saw(self, key, rows):
        """Check that each entry is the same at every site and for ever. Return the parcels that were not refused."""
        for entry in (entries := [Entry(*row) for row in rows]):
            first_id = self._facts.setdefault(("id of", entry.parcel), entry.id)
            demand(first_id == entry.id, f"doubled: parcel {entry.parcel} has the ids {first_id} and {entry.id}")
            facts = {("entry", entry.id): entry._replace(offset=None)}
            if key is not None:
                facts |= {("parcel at", key, entry.offset): entry.parcel, ("offset of", key, entry.id): entry.offset}
            for name, value in facts.items():
                demand((old := self._facts.setdefault(name, value)) == value, "changed:", name, old, "to", value)
        return [entry.parcel for entry in entries if not entry.refused]

    def check(self, lists, since_s):
        """Compare lists that were read after `since_s` with everything that had ended before that time."""
        for key, parcels in lists.items():
            doubled = [parcel for parcel, count in Counter(parcels).items() if count > 1]
            demand(not doubled, f"doubled: {doubled} in {key!r}")
            shorter, self._longest[key] = sorted([parcels, self._longest[key]], key=len)
            demand(shorter == self._longest[key][: len(shorter)], f"diverged: the lists of {key!r}")
            places = {parcel: place for place, parcel in enumerate(parcels)}
            done = [w for w in self.writes.values() if key in w.keys and w.outcome == "done" and w.ended_s < since_s]
            self._check_writes(key, places, done)
            self._check_reads(key, places, done, since_s)
            for run in (run for each, run in self._runs if each == key):
                if got := [parcel for time_s, parcel in run if time_s < since_s]:
                    due = parcels[places.get(got[0], 0) :][: len(got)]
                    demand(got == due, f"skipped or repeated: a consumer of {key!r} got {got}, and not {due}")
        self.reads = [read for read in self.reads if read.ended_s >= since_s]

    def _check_writes(self, key, places, done):
        latest_s = -math.inf
        for write in map(self.writes.get, places):
            demand(write.outcome in ("done", "unknown"), "has taken effect:", write)
            demand(write.ended_s >= (latest_s := max(latest_s, write.began_s)), "follows a later write:", write)
        for write in done:
            demand(write.parcel in places, "lost:", write)
            demand(not write.places or write.places[write.keys.index(key)] == places[write.parcel], "moved:", write)

    def _check_reads(self, key, places, done, since_s):
        done = sorted(done, key=lambda write: write.ended_s)
        highest = [-1, *accumulate((places[write.parcel] for write in done), max)]
        for read in self.reads:
            if read.key == key and read.ended_s < since_s:
                needed = highest[bisect_left(done, read.began_s, key=lambda write: write.ended_s)]
                demand(read.last is None or read.last in places, "dirty:", read)
                demand(places.get(read.last, -1) >= needed, "stale:", read)

    def restored(self, lists, since_s):
        """Check the lists after a restore, which may drop the writes that had not ended before `since_s`."""
        self.check(lists, since_s)
        kept = set().union(*lists.values())
        for write in self.writes.values():
            demand(len({write.parcel in lists[key] for key in write.keys}) == 1, "half restored:", write)
            if write.parcel not in kept and write.outcome in ("done", "unknown"):
                write.outcome = "dropped"
        for _, run in self._runs:
            run[:] = [(time_s, parcel) for time_s, parcel in run if parcel in kept]
        self._longest, self.reads = dict(lists), []
