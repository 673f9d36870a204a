"""The published table of faults, from its raw result."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from epaxos.bench.harness.tuning import TUNING_WORDS
from epaxos.bench.harness.virtual_clients import LEAVE_US
from epaxos.bench.report.faults import by_role, counts
from epaxos.bench.report.findings import Table
from epaxos.bench.report.plain import Result

_FAULTS: Final = {
    "half": "none",
    "death": "dies silently",
    "slow-disk": "syncs take 1 s",
}
"""The published loads -> their faults. In each, half of the commands write the hot key."""


def faults(result: Result) -> Iterator[str | Table]:
    """Yield the table of `bench contention --each-victim`, and how to read it."""
    options, runs = result["options"], result["runs"]
    matrix = options["matrices"][0]
    table = by_role(runs, matrix)
    rows = [[_FAULTS[load], *rest] for load, *rest in table.rows if load in _FAULTS]
    yield table._replace(head=["fault", *table.head[1:]], rows=rows)
    yield (
        f"The longest wait of a command in ms, {_seeds(options['seeds'])}. Every site of {matrix} is the victim in"
        " turn, and each row shows the worst victim with that role. Each site sends"
        f" {options['rate_per_s']:g} commands/s, half of them on the hot key. The victim's own clients are a model:"
        f" they turn to the nearest other replica after {LEAVE_US / 1e6:g} s without a reply."
        f" Tuned means `{TUNING_WORDS}`. {counts(runs)}"
    )


def _seeds(count: int) -> str:
    return "with one seed" if count == 1 else f"as the median of {count} seeds (and the worst seed)"
