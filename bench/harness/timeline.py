"""The answers of a cluster over time, while replicas die and come back: buckets for plots, and the longest gaps.

The input is the outcome of each command, in real or in virtual time. Times are integer microseconds from the beginning
of the measurement. Negative ones belong to the warm-up.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from epaxos.bench.load.tally import percentile
from epaxos.quorums import quorums
from epaxos.topology import Matrix

OTHER: Final = "other"
"""Keys that only one client writes."""
SHARED: Final = "shared"
"""The key that all sites write."""
KINDS: Final = (OTHER, SHARED)
DEAD: Final = "while dead"
BACK: Final = "after the restart"
PHASES: Final = {DEAD: "down_us", BACK: "back_us"}
"""The phases of an outage that are judged apart -> the field of `Gap`."""


class Answer(NamedTuple):
    """An acknowledged command: its intended send time, and the time from there to the reply."""

    due_us: int
    took_us: int

    @property
    def at_us(self) -> int:
        """The time of the reply."""
        return self.due_us + self.took_us


Answers = Mapping[tuple[str, str], Sequence[Answer]]
"""(site, kind of key) -> its acknowledged commands."""


@dataclass(frozen=True, kw_only=True)
class Outage:
    """The outage of one replica: the times of its kill, its restart and its first answer."""

    site: str
    killed_us: int
    restarted_us: int
    serving_us: int
    until_us: int
    """The end of the time in which gaps count to this outage."""
    linked_us: int | None = None
    """Its first link after the restart, or None if that came at once. Until then it only takes CPU and disk."""

    @property
    def is_late(self) -> bool:
        """True if the replica served only after its phase. It has then delayed the next outage, and not survived it."""
        return self.serving_us > self.until_us


@dataclass(frozen=True, kw_only=True)
class Gap:
    """The effect of one outage at one surviving site, on one kind of key. Times are in microseconds."""

    site: str
    kind: str
    rtt_us: int
    """The computed round trip to the nearest majority of live replicas, which every decision needs."""
    spacing_us: int
    """The longest time in which no command was due. A shorter gap between answers means nothing."""
    before_us: int
    """The longest time without an answer before the first kill."""
    down_us: int
    """The longest time without an answer from the kill to the restart, or to the end if there was no further answer."""
    back_us: int
    """The longest time without an answer from the restart on."""
    catch_up_us: int | None
    """The same from the replica's first link on, while it catches up. None if it had no link within the phase."""
    wait_before_us: int | None
    """The longest latency of the commands that were answered before the first kill."""
    wait_us: int | None
    """The longest latency of the commands in flight during the outage, or None if none was answered."""
    unanswered: int
    """The number of commands due during the outage that were refused or have an unknown outcome."""

    def is_within_rtt(self, phase: str) -> bool | None:
        """True if no gap of one of the `PHASES` was longer than a round trip.

        None if the commands were more than a round trip apart, and no gap was a round trip longer than that.
        """
        us: int = getattr(self, PHASES[phase])
        if us <= self.rtt_us:
            return True
        return None if self.rtt_us < self.spacing_us and us <= self.spacing_us + self.rtt_us else False


def survivors_rtt_us(matrix: Matrix, site: str, dead: str) -> int:
    """Return the round trip from `site` to the farthest member of its nearest majority without `dead`."""
    alive = [rtt_us for rtt_us, peer in matrix.nearest(site) if peer != dead]
    return alive[quorums(len(matrix.sites)).majority - 2]


def gaps(
    matrix: Matrix, outage: Outage, answers: Answers, due: Mapping[tuple[str, str], Sequence[int]], *, quiet_us: int
) -> list[Gap]:
    """Return the gaps of every surviving site and kind of key. `due` has the intended send times of all commands, and
    `quiet_us` is the time of the first kill."""
    found, linked_us = [], outage.linked_us or outage.restarted_us
    for site, kind in itertools.product(matrix.sites, KINDS):
        if site == outage.site:
            continue
        these = answers.get((site, kind), ())
        at_us = sorted(each.at_us for each in these)
        before = [each for each in these if each.due_us >= 0 and each.at_us < quiet_us]
        during = [each for each in these if each.at_us >= outage.killed_us and each.due_us < outage.restarted_us]
        due_us = sorted(due.get((site, kind), ()))
        planned = sum(outage.killed_us <= each < outage.restarted_us for each in due_us)
        found.append(
            Gap(
                site=site,
                kind=kind,
                rtt_us=survivors_rtt_us(matrix, site, outage.site),
                spacing_us=longest_gap_us(due_us, outage.killed_us, outage.until_us),
                before_us=longest_gap_us(at_us, 0, quiet_us),
                down_us=longest_gap_us(at_us, outage.killed_us, outage.restarted_us),
                back_us=longest_gap_us(at_us, outage.restarted_us, outage.until_us),
                catch_up_us=longest_gap_us(at_us, linked_us, outage.until_us) if linked_us < outage.until_us else None,
                wait_before_us=max((each.took_us for each in before), default=None),
                wait_us=max((each.took_us for each in during), default=None),
                unanswered=planned - sum(each.due_us >= outage.killed_us for each in during),
            )
        )
    return found


def longest_gap_us(ascending_us: Iterable[int], from_us: int, until_us: int) -> int:
    """Return the longest time without an event that overlaps a period. It begins at the last event before the period,
    if there was one, and ends at `until_us` at the latest."""
    last_us, longest_us = None, 0
    for at_us in ascending_us:
        if at_us >= until_us:
            break
        if at_us > from_us:
            longest_us = max(longest_us, at_us - (from_us if last_us is None else last_us))
        last_us = at_us
    return max(longest_us, until_us - (from_us if last_us is None else last_us))


class Bucket(NamedTuple):
    """One interval of a timeline."""

    answered: int
    """The number of replies in it."""
    p50_us: int | None
    """The median latency of the acknowledged commands that were due in it, or None if there are too few."""
    max_us: int | None


def buckets(answers: Iterable[Answer], *, bucket_us: int, until_us: int) -> Iterator[Bucket]:
    """Yield the buckets from 0 to `until_us`."""
    count = -(-until_us // bucket_us)
    replies, took = [0] * count, [list[int]() for _ in range(count)]
    for each in answers:
        if 0 <= each.at_us < until_us:
            replies[each.at_us // bucket_us] += 1
        if 0 <= each.due_us < until_us:
            took[each.due_us // bucket_us].append(each.took_us)
    for answered, took_us in zip(replies, took, strict=True):
        took_us.sort()
        yield Bucket(answered, percentile(took_us, 0.5), took_us[-1] if took_us else None)
