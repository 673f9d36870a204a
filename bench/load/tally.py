"""The outcomes of the commands of a load, and their percentiles."""

import math
from array import array
from collections import Counter
from dataclasses import dataclass, field
from statistics import stdev
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from epaxos.bench.load.schedule import NOT_APPLIED, OUTCOME_UNKNOWN, Arrival, Kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

BEYOND_MIN: Final = 10
"""The least number of samples beyond a percentile, so a p99 needs 1,000. With fewer the figure would be chance."""

_BLOCKS: Final = 20
_STUDENT: Final = 2.09
"""The 97.5 % quantile of Student's t for the mean of `_BLOCKS` values."""

REASONS_MAX: Final = 16
"""The most error texts that are counted separately. It bounds the memory if each command has another text."""

Sample = tuple[int, int, bool]
"""An acknowledged command: its intended send time and its latency in microseconds, and whether it only read."""

Failure = Literal["rejected", "unknown", "error", "unsent"]
"""`Tally` explains them."""


class Ended(NamedTuple):
    """A command and its outcome. The times count from its intended send time."""

    arrival: Arrival
    outcome: Literal["ok"] | Failure
    took_us: int | None = None
    """Until the reply to an acknowledged command."""
    commit_us: int | None = None
    """Until its replica knew the decision. Only virtual time shows that, and a read that skips the log has none."""


def failure_of(error: str) -> Failure:
    """Return what an error reply says about its command."""
    code = error.partition(" ")[0]
    return "rejected" if code in NOT_APPLIED else "unknown" if code == OUTCOME_UNKNOWN else "error"


def rank(count: int, share: float) -> int | None:
    """Return the position (from 0) of the `share` quantile among `count` sorted samples, by nearest rank.

    Return None if fewer than `BEYOND_MIN` lie beyond it."""
    if not 0 < share < 1:
        raise ValueError(f"a quantile lies between 0 and 1, not at {share}")
    position = max(0, math.ceil(round(count * share, 6)) - 1)
    return position if count - 1 - position >= BEYOND_MIN else None


def percentile(ascending: Sequence[int], share: float) -> int | None:
    """Return the `share` quantile of samples in ascending order, or None if there are too few."""
    position = rank(len(ascending), share)
    return None if position is None else ascending[position]


def quantile(ascending: Sequence[int], share: float) -> int | None:
    """As `percentile`, however few the samples."""
    return ascending[math.ceil(round(len(ascending) * share, 6)) - 1] if ascending else None


def percentile_interval(in_order: Sequence[int], share: float) -> tuple[int, int] | None:
    """Return the 95 % confidence interval of a quantile of samples in the order of time, or None with too few.

    Both ends are samples (Woodruff's method). Slow commands come in bursts, so the error of the quantile's rank is
    taken from blocks of consecutive samples. It is at least the error that independent samples have.
    """
    ascending, count = sorted(in_order), len(in_order)
    if (position := rank(count, share)) is None:
        return None
    blocks = (in_order[at * count // _BLOCKS : (at + 1) * count // _BLOCKS] for at in range(_BLOCKS))
    beyond = [sum(us > ascending[position] for us in block) for block in blocks]
    ranks = math.ceil(_STUDENT * max(stdev(beyond) * math.sqrt(_BLOCKS), math.sqrt(count * share * (1 - share))))
    return ascending[max(0, position - ranks)], ascending[min(count - 1, position + ranks)]


def _samples() -> array[int]:
    return array("q")


@dataclass(kw_only=True)
class Tally:
    """The commands of one site. Every planned command ends in exactly one of: answered (a sample in `cold_us` or
    `hot_us`), rejected, unknown, other, unsent."""

    cold_us: array[int] = field(default_factory=_samples)
    """The latencies of commands on private keys, from the intended send time to the reply."""
    hot_us: array[int] = field(default_factory=_samples)
    """The latencies of commands on the hot key."""
    cold_due_us: array[int] = field(default_factory=_samples)
    """The intended send times of those in `cold_us`, from the start of the load."""
    hot_due_us: array[int] = field(default_factory=_samples)
    """The intended send times of those in `hot_us`, from the start of the load."""
    lag_us: array[int] = field(default_factory=_samples)
    """The delay of each command in the load generator itself. The latencies include it."""
    rejected: int = 0
    """The commands that were certainly not applied: refused by the replica, or not sent for lack of a connection."""
    unknown: int = 0
    """The commands with an unknown outcome: by the reply, or because the connection broke or no reply came in time."""
    other: int = 0
    """The commands with any other error reply. They show a fault in the load or in the replica."""
    unsent: int = 0
    """The commands that were not sent before the end of the load, because every lane waited for a reply."""
    reasons: Counter[str] = field(default_factory=Counter)
    """Error text -> number of commands."""
    _cold: list[Arrival] = field(default_factory=list)
    _hot: list[Arrival] = field(default_factory=list)
    """The commands of `cold_us` and of `hot_us`."""
    _failed: list[Ended] = field(default_factory=list)

    def answer(self, arrival: Arrival, took_us: int) -> None:
        """Count an acknowledged command. `took_us` counts from its intended send time."""
        (self._hot if arrival.hot else self._cold).append(arrival)
        (self.hot_due_us if arrival.hot else self.cold_due_us).append(arrival.at_us)
        (self.hot_us if arrival.hot else self.cold_us).append(took_us)

    def fail(self, arrival: Arrival, failure: Failure, because: str = "") -> None:
        """Count a failed command, and the text of its error if it has one."""
        self._failed.append(Ended(arrival, failure))
        self.rejected += failure == "rejected"
        self.unknown += failure == "unknown"
        self.other += failure == "error"
        self.unsent += failure == "unsent"
        if because:
            self.because(because)

    def ended(self) -> Iterator[Ended]:
        """Yield all commands."""
        for arrival, took_us in zip(self._cold + self._hot, self.cold_us + self.hot_us, strict=True):
            yield Ended(arrival, "ok", took_us)
        yield from self._failed

    def samples(self) -> list[Sample]:
        """Return the acknowledged commands."""
        reads = (each.kind is Kind.READ for each in self._cold + self._hot)
        return list(zip(self.cold_due_us + self.hot_due_us, self.cold_us + self.hot_us, reads, strict=True))

    @property
    def answered(self) -> int:
        return len(self.cold_us) + len(self.hot_us)

    @property
    def failed(self) -> int:
        return self.rejected + self.unknown + self.other + self.unsent

    @property
    def settled(self) -> int:
        """The number of commands that have ended, including the failed ones."""
        return self.answered + self.failed

    def because(self, text: str) -> None:
        """Count an error text. Beyond `REASONS_MAX` different ones the rest share one name."""
        known = text in self.reasons or len(self.reasons) < REASONS_MAX
        self.reasons[text if known else "(other texts)"] += 1

    def ascending_us(self) -> list[int]:
        """All latencies, sorted."""
        return sorted([*self.cold_us, *self.hot_us])
