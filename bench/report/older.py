"""The cells of comparisons that earlier releases wrote, with today's fields and meanings.

Up to format 2, `p50` of reads or writes was the mean of the sites' medians. The true median was stored only for reads
and writes together, so a cell that has both kinds gets none.
"""

from typing import Any, Final

from epaxos.bench.load.workload import YCSB
from epaxos.bench.report.plain import Result

ABOUT: Final = (
    "An earlier release wrote this result. Its mean is that of the sites' means. For a mix of reads and writes it"
    " has p50 only at each site. Verdicts on p50 and the mean use the interval of the sites' averaged medians."
)


def is_older(result: Result) -> bool:
    """True if a comparison has format 2."""
    return any("mean_p50_us" in cell for cell in result["cells"])


def upgraded(cell: Result, result: Result) -> Result:
    """Return a cell of a comparison as this release would have written it, as far as its fields tell."""
    if YCSB.get(cell.get("name", ""), {}).get("scrambled") and "scrambled" not in cell["about"]:
        cell = cell | dict.fromkeys(("name", "workload"), f"{cell['name']} with plain Zipf")
    if "mean_p50_us" not in cell:
        return cell
    sites, load = cell["sites"], result["load"]
    writes = {  # the earliest release has only writes
        "p99": cell["pooled_us"]["p99"],
        "sites": {site: each["execute_us"]["p50"] for site, each in sites.items()},
        "count": sum(each["answered"] for each in sites.values()),
    }
    kinds = cell.get("kinds", {"writes": writes})
    p50 = cell["pooled_us"]["p50"] if len(kinds) == 1 else None
    lacking = {
        "timeline": [],
        "about": f"{100 * cell['conflict']:g} % conflicts" if cell["zipf"] is None else cell["workload"],
        "offered_per_s": len(sites) * load["clients"] * load["rate_per_s"],
        "disk": "",
        "links": "",
        "is_scheduled": None,
        "weights": {},
        "voters": result["sites"],
    }
    return lacking | cell | {"kinds": {kind: _latency(each, p50) for kind, each in kinds.items()}}


def _latency(latency: dict[str, Any], p50: int | None) -> dict[str, Any]:
    """Return a latency with its true median. A symmetric interval of p99 is cut off at that median.

    The interval of the old `p50` is not that of any figure now. As `noise`, it keeps chance from deciding a verdict.
    """
    p99, error = latency["p99"], latency.get("p99_error")
    interval = None if error is None else (min(p99, max(p50 or 0, p99 - error)), p99 + error)
    lacking: dict[str, Any] = {"p99_interval": interval, "computed_medians": {}, "mean": None, "mean_error": None}
    seeds = {"p99": latency.get("seeds", {}).get("p99", [])}
    return lacking | latency | {"p50": p50, "p50_error": None, "seeds": seeds, "noise": latency.get("p50_error")}
