"""The published table of faults, from its raw result."""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Final

from epaxos.bench.harness.tuning import TUNING_WORDS
from epaxos.bench.harness.virtual_clients import LEAVE_US
from epaxos.bench.report.conclusions import Table
from epaxos.bench.report.faults import counts, waits_by_victim
from epaxos.bench.report.plain import Result
from epaxos.runtime.terminal.columns import ABSENT

RAFTS: Final = ("raft", "raft-tuned")
WAITS: Final = {"hot key": "hot_max_us", "other keys": "other_max_us", "its clients": "own_max_us"}
"""The commands of the healthy sites, and those of the failed site's clients -> the metric of their longest wait."""
ROLES: Final = {
    "leader, member": "the leader",
    "follower, member": "a follower in the fixed quorum",
    "follower, outsider": "another follower",
}
_FAULTS: Final = {"half": "none", "death": "dies silently", "slow-disk": "syncs take 1 s"}
"""The published loads -> their faults. In each, half of the commands write the hot key."""


def worst_waits(runs: Sequence[Result], metric: str) -> tuple[list[int], list[int]]:
    """Return a value for each run of EPaxos and of Raft, each under the failed site that is worst for it.

    Raft has the better of its two timeouts. A list is empty if the runs lack the metric.
    """
    ours, *rafts = (max(waits_by_victim(runs, each, metric), key=median, default=[]) for each in ("epaxos", *RAFTS))
    return ours, min(filter(None, rafts), key=median, default=[])


def faults(result: Result) -> Iterator[str | Table]:
    """Yield the table of `bench contention --each-victim`, and how to read it."""
    options = result["options"]
    cases: dict[tuple[str, str], list[Result]] = {}
    for run in result["runs"]:
        if run["load"] in _FAULTS:
            cases.setdefault((_FAULTS[run["load"]], ROLES.get(run["role"], ABSENT)), []).append(run)
    rows = [[*case, *(_medians(runs, metric) for metric in WAITS.values())] for case, runs in cases.items()]
    yield Table(["fault", "failed site", *WAITS], rows, 2)
    yield (
        f"The longest wait of a command in ms, under EPaxos / Raft: the median of {options['seeds']} seeds, with the"
        f" worst site of each role. Each site sends {options['rate_per_s']:g} commands/s, half of them on the hot key."
        f" The failed site's clients are a model, and turn to another replica after {LEAVE_US / 1e6:g} s."
        f" `raft-tuned` has `{TUNING_WORDS}`. {counts(result['runs'])}"
    )


def _medians(runs: Sequence[Result], metric: str) -> str:
    waits_us = worst_waits(runs, metric)
    return " / ".join(f"{median(each) / 1000:.0f}" for each in waits_us) if all(waits_us) else ABSENT
