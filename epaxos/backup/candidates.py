"""The snapshots with which a recovery may begin, ranked by how far they can be trusted.

The survivors' hashes are compared with each other, and with the verdicts that their peers gave earlier. Damage lasts,
so a snapshot is no better than the one before it on the same disk, unless a majority has its hash.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from epaxos.backup.survivors import Survivor, blaming
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.snapshot.store import Condition, Head, Snapshots
from epaxos.engine.snapshot.verdicts import Comparison
from epaxos.quorums import quorums


class Doubt(IntEnum):
    """The reason not to trust a snapshot, the slightest first."""

    NONE = 0
    DISCARDED = 1
    """`epaxos reset-state` has discarded it, without a known divergence."""
    DISPUTED = 2
    """A voter had another hash, and its snapshot is not among the survivors'."""
    CONTESTED = 3
    """Another survivor has another hash, and an equal claim. Only the operator can choose."""
    OVERRULED = 4
    """The operator has discarded it, and kept a snapshot with another hash."""
    DIVERGED = 5
    """A majority has another hash."""


class Candidate(NamedTuple):
    """One snapshot of one survivor."""

    holder: Survivor
    snapshots: Snapshots
    head: Head
    doubt: Doubt = Doubt.NONE

    @property
    def comparison(self) -> Comparison:
        """The stored result of comparing its hash."""
        return self.snapshots.verdict(self.head).comparison

    @property
    def is_discarded(self) -> bool:
        """True if the state of its holder was reset."""
        return self.snapshots.condition is Condition.RESET

    def is_intact(self) -> bool:
        """See `Snapshots.is_intact`."""
        with blaming(self.holder.name):
            return self.snapshots.is_intact(self.head)


def ranked(survivors: Sequence[Survivor], last: Configuration) -> list[Candidate]:
    """Return all snapshots, by rising doubt and then the newest first. `last` is the last configuration."""
    held = []
    for survivor in survivors:
        with blaming(survivor.name):
            snapshots = Snapshots(survivor.log, 1)
        held.append([Candidate(survivor, snapshots, head) for head in snapshots.heads])
    everything = [each for own in held for each in own]
    found = [each for own in held for each in _judged(own, everything, last)]
    return sorted(found, key=lambda each: (each.doubt, -each.head.number))


def _judged(own: Sequence[Candidate], everything: Sequence[Candidate], last: Configuration) -> Iterator[Candidate]:
    """Yield the snapshots of one survivor with their doubts, the oldest first."""
    doubt = Doubt.NONE
    for each in own:
        place = each.head.number, each.head.version
        compared = [other for other in everything if (other.head.number, other.head.version) == place]
        agreed = _agreed(compared, last)
        if agreed == {each.head.digest}:
            doubt = Doubt.NONE
        elif len(agreed) == 1 or each.comparison is Comparison.OUTVOTED:
            doubt = Doubt.DIVERGED
        else:
            doubt = max(doubt, _without_majority(each, compared))
        yield each._replace(doubt=doubt)


def _agreed(compared: Sequence[Candidate], last: Configuration) -> set[int]:
    """Return the hashes that a majority has reported earlier, or holds among the survivors."""
    votes = Counter(each.head.digest for each in compared if _votes(each, last))
    stored = {each.head.digest for each in compared if each.comparison is Comparison.AGREED}
    return stored or {digest for digest, count in votes.items() if count >= quorums(last.n).majority}


def _votes(candidate: Candidate, last: Configuration) -> bool:
    """True if the hash is a voter's, and not withdrawn."""
    return candidate.snapshots.condition is Condition.SOUND and any(map(candidate.holder.is_member, last.voters))


def _without_majority(own: Candidate, compared: Sequence[Candidate]) -> Doubt:
    """Return the doubt about a snapshot at a checkpoint where no hash is agreed. A reset concedes a dispute."""
    rivals = [each for each in compared if each.head.digest != own.head.digest]
    claims = [each for each in rivals if each.comparison is not Comparison.OUTVOTED]
    if own.is_discarded and not all(each.is_discarded for each in claims):
        return Doubt.OVERRULED
    if any(each.is_discarded == own.is_discarded for each in claims):
        return Doubt.CONTESTED
    if own.comparison is Comparison.DISPUTED and not rivals:
        return Doubt.DISPUTED
    return Doubt.DISCARDED if own.is_discarded else Doubt.NONE
