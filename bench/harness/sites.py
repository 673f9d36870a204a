"""The results of each site of a loaded cluster compared with the bounds of the matrix, and their table.

The bounds are computed from the protocol and the matrix alone (`topology.bounds`).
"""

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from epaxos.bench.load.tally import percentile, rank
from epaxos.node.observe.metrics import fast_share
from epaxos.runtime.terminal import columns
from epaxos.runtime.terminal.columns import Column
from epaxos.topology import bounds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from epaxos.bench.load.tally import Tally
    from epaxos.topology import Matrix

VERDICT_TOLERANCE: Final = 0.05
VERDICT_SLACK_US: Final = 3_000
"""The median commit may exceed the bound by 5 % and 3 ms, for the disk, the processing and the event loops."""

LINK_TOLERANCE: Final = 0.05
LINK_SLACK_US: Final = 2_000
"""The round trip of a link may differ by 5 % and 2 ms, the cost of scheduling on a busy machine. Otherwise the result
would not be that of the matrix."""


@dataclass(frozen=True, kw_only=True)
class SiteResult:
    """The results of one site. Latencies are in microseconds, or None if there are too few samples."""

    site: str
    edge: str
    """The site for whose answer a command waits: the farthest member of the nearest fast quorum, or Raft's leader."""
    edge_rtt_us: int
    """The round trip to `edge` in the matrix."""
    edge_measured_us: int
    """The median round trip to `edge` that the replica measured before the load."""
    optimum_us: int
    """The computed round trip to the nearest majority."""
    bound_us: int
    """The computed minimum of the protocol at this site, for Raft under its leader."""
    raft_us: int
    """The computed latency of these clients with the best-placed Raft leader."""
    commit_p50_us: int | None
    commit_p99_us: int | None
    execute_p50_us: int | None
    """The median latency for a client, from the intended send time to the reply."""
    execute_p99_us: int | None
    cold_fast_share: float | None
    """The share of the commands on keys of their own that committed on the fast path."""
    hot_fast_share: float | None
    """The share of the commands on the hot key that committed on the fast path."""
    answered: int
    answered_hot: int
    rejected: int
    unknown: int
    other: int
    unsent: int
    lag_p99_us: int | None
    """The delay of the load generator itself. The execution latencies include it."""
    reasons: dict[str, int]
    """Error text -> number of commands."""

    @property
    def ratio(self) -> float | None:
        """The p50 of execution divided by the optimum."""
        return None if self.execute_p50_us is None or not self.optimum_us else self.execute_p50_us / self.optimum_us

    @property
    def allowed_us(self) -> float:
        """The longest median commit that counts as near the bound."""
        return self.bound_us * (1 + VERDICT_TOLERANCE) + VERDICT_SLACK_US

    @property
    def near_bound(self) -> bool:
        """True if the median commit is within 5 % and 3 ms of the bound. False without a median."""
        return self.commit_p50_us is not None and self.commit_p50_us <= self.allowed_us

    def to_json(self) -> dict[str, Any]:
        """Return all figures as plain values, with the derived ones."""
        return asdict(self) | {"ratio": self.ratio, "near_bound": self.near_bound}


class Whole(NamedTuple):
    """The execution of the commands of all sites together, in microseconds. A figure with too few samples is None."""

    p50: int | None
    p99: int | None
    mean: float | None

    @classmethod
    def of(cls, tallies: Iterable[Tally]) -> Whole:
        """Return the figures of the answered commands of these sites."""
        ascending_us = sorted(us for tally in tallies for us in tally.ascending_us())
        return cls(percentile(ascending_us, 0.50), percentile(ascending_us, 0.99), _mean(ascending_us))


class Measured(NamedTuple):
    """The raw data of one site: the round trips before the load, in microseconds by peer, the outcomes of its clients'
    commands, and the status of its replica after the load."""

    links_us: dict[str, int]
    tally: Tally
    status: dict[str, Any]


def links_off(matrix: Matrix, links_us: dict[str, dict[str, int]]) -> list[str]:
    """Return every link that is not measured yet or differs too much from the matrix, in words."""
    off = []
    for site in matrix.sites:
        for rtt_us, peer in matrix.nearest(site):
            seen_us = links_us[site].get(peer)
            if seen_us is None or abs(seen_us - rtt_us) > rtt_us * LINK_TOLERANCE + LINK_SLACK_US:
                off.append(f"{site} to {peer} {columns.ms(seen_us)} ms instead of {columns.ms(rtt_us)} ms")
    return off


def leader_of(matrix: Matrix, statuses: Iterable[dict[str, Any]]) -> str | None:
    """Return the leader by the status of every replica, or None if the protocol has none.

    Raises ValueError if the replicas name different leaders, or none.
    """
    named: set[int | None] = {status["detail"]["leader"] for status in statuses if "leader" in status["detail"]}
    if not named:
        return None
    (leader, *others) = named
    if others or leader is None:
        raise ValueError("the replicas do not agree on a leader")
    return matrix.sites[leader]


def judge(
    matrix: Matrix, protocol: str, site: str, measured: Measured, *, hot_key: str, leader: str | None = None
) -> SiteResult:
    """Return the results of one site, under `leader` if the protocol has one. Raises ConfigError for a protocol without
    a bound."""
    edge_rtt_us, edge = bounds.waits_for(protocol, matrix, site, leader)
    tally, status = measured.tally, measured.status
    ascending_us = tally.ascending_us()
    hot = status["watched"].get(hot_key, {"fast": 0, "slow": 0})
    cold = {path: status["commands"][path] - hot[path] for path in ("fast", "slow")}
    return SiteResult(
        site=site,
        edge=edge,
        edge_rtt_us=edge_rtt_us,
        edge_measured_us=measured.links_us.get(edge, 0),
        optimum_us=bounds.optimum_us(matrix, site),
        bound_us=bounds.protocol_us(protocol, matrix, site, leader),
        raft_us=bounds.protocol_us("raft", matrix, site),
        commit_p50_us=claimed(status["commit_us"], "p50", 0.50),
        commit_p99_us=claimed(status["commit_us"], "p99", 0.99),
        execute_p50_us=percentile(ascending_us, 0.50),
        execute_p99_us=percentile(ascending_us, 0.99),
        cold_fast_share=fast_share(cold),
        hot_fast_share=fast_share(hot),
        answered=tally.answered,
        answered_hot=len(tally.hot_us),
        rejected=tally.rejected,
        unknown=tally.unknown,
        other=tally.other,
        unsent=tally.unsent,
        lag_p99_us=percentile(sorted(tally.lag_us), 0.99),
        reasons=dict(tally.reasons),
    )


def claimed(histogram: dict[str, int], name: str, share: float) -> int | None:
    """Return a percentile of a replica's histogram, or None if there are too few samples."""
    return None if rank(histogram["count"], share) is None else histogram[name]


class _Figure(NamedTuple):
    """One column of numbers: its title, its value at a site, and how a value is written."""

    title: str
    value: Callable[[SiteResult], float | None]
    shown: Callable[[float | None], str] = columns.ms


def render(sites: Sequence[SiteResult], whole: Whole, protocol: str, raft_leader: str) -> str:
    """Return the table in milliseconds: a row for each site, one for all their commands, and the verdict."""
    figures = _figures(sites, protocol, raft_leader)
    titles = [Column("site", right=False), Column("waits\nfor", right=False), *(Column(each.title) for each in figures)]
    rows = [[site.site, site.edge, *(each.shown(each.value(site)) for each in figures)] for site in sites]
    together = {"execution\np50": columns.ms(whole.p50), "execution\np99": columns.ms(whole.p99)}
    table = columns.render(titles, rows, foot=[["all", "", *(together.get(each.title, "") for each in figures)]])
    means = (
        f"The mean execution takes {columns.ms(whole.mean)} ms. The computed means are"
        f" {columns.ms(_mean([site.optimum_us for site in sites]))} for the optimum, and"
        f" {columns.ms(_mean([site.raft_us for site in sites]))} for Raft from {raft_leader}."
    )
    return "\n".join([table, "", means, *_notes(sites), "", _verdict(sites, protocol)])


def _figures(sites: Sequence[SiteResult], protocol: str, raft_leader: str) -> list[_Figure]:
    """Return the columns. The protocol's bound has one only if it differs from the optimum."""
    figures = [
        _Figure("RTT\nmatrix", lambda site: site.edge_rtt_us),
        _Figure("RTT\nmeasured", lambda site: site.edge_measured_us),
        _Figure("optimum\ncomputed", lambda site: site.optimum_us),
        _Figure("commit\np50", lambda site: site.commit_p50_us),
        _Figure("commit\np99", lambda site: site.commit_p99_us),
        _Figure("execution\np50", lambda site: site.execute_p50_us),
        _Figure("execution\np99", lambda site: site.execute_p99_us),
        _Figure("ex. p50 /\noptimum", lambda site: site.ratio, columns.ratio),
        _Figure("cold on\nfast path", lambda site: site.cold_fast_share, columns.percent),
        _Figure(f"Raft from {raft_leader}\ncomputed", lambda site: site.raft_us),
    ]
    if not _bound_is_optimum(sites):
        figures.insert(3, _Figure(f"{protocol}\ncomputed", lambda site: site.bound_us))
    return figures


def _bound_is_optimum(sites: Sequence[SiteResult]) -> bool:
    return all(site.bound_us == site.optimum_us for site in sites)


def _mean(values: Sequence[float | None]) -> float | None:
    """Return the mean, or None if one of the values is missing."""
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known and len(known) == len(values) else None


def _notes(sites: Sequence[SiteResult]) -> list[str]:
    answered, hot = sum(site.answered for site in sites), sum(site.answered_hot for site in sites)
    share = columns.percent(hot / answered if answered else None)
    failed = {name: sum(getattr(site, name) for site in sites) for name in ("rejected", "unknown", "other", "unsent")}
    counts = ", ".join(f"{count} {name}" for name, count in failed.items() if count) or "none failed"
    notes = [f"{answered} commands answered, {hot} of them on the one hot key ({share}); {counts}."]
    notes += [f"  {site.site}: {count} × {text}" for site in sites for text, count in site.reasons.items()]
    hot_share = _mean([site.hot_fast_share for site in sites])
    if hot_share is not None:
        notes.append(f"Hot commands on the fast path: {columns.percent(hot_share)} (mean over the sites).")
    lags = [site.lag_p99_us for site in sites if site.lag_p99_us is not None]
    lag = f"; of it, the load generator's own delay: p99 {columns.ms(max(lags))}" if lags else ""
    notes.append(f"Times in ms. Execution: from the intended send time to the reply{lag}.")
    if any(None in (site.commit_p99_us, site.execute_p99_us) for site in sites):
        notes.append(f"{columns.ABSENT}: too few samples.")
    return notes


def _verdict(sites: Sequence[SiteResult], protocol: str) -> str:
    bound = "the optimum" if _bound_is_optimum(sites) else f"the {protocol} bound"
    far = [
        f"{site.site} {columns.ms(site.commit_p50_us)} against {columns.ms(site.allowed_us)} allowed"
        for site in sites
        if site.commit_p50_us is not None and not site.near_bound
    ]
    few = " ".join(site.site for site in sites if site.commit_p50_us is None)
    answer = f"NO ({'; '.join(far)})" if far else f"unknown (too few samples at {few})" if few else "yes"
    within = f"{VERDICT_TOLERANCE * 100:g} % + {VERDICT_SLACK_US / 1000:g} ms"
    return f"Commit p50 within {within} of {bound} at every site: {answer}"
