"""`python -m tests.search soak`: its flags and its table."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import DEFAULT_MATRIX, MATRIX, PROTOCOL
from epaxos.errors import ConfigError
from epaxos.node.config import Config
from epaxos.node.config.limits import LimitsConfig
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.quorums import MAX_REPLICAS
from epaxos.runtime.terminal.amount import POSITIVE, Amount
from epaxos.runtime.terminal.columns import ABSENT, Column, render
from epaxos.testing.client_history import OPERATIONS_MAX
from epaxos.topology.options import choose
from tests.search.soak.faults import FAULTS
from tests.search.soak.options import MB, SoakOptions
from tests.search.soak.run import SoakResult, run_soak

SITES_MIN: Final = 3
_ANY_CLUSTER: Final = 'cluster = "soak"\nreplica = [{name = "A", peer = "127.0.0.1:0", client = "127.0.0.1:0"}]'


def _by_kind(result: SoakResult) -> dict[str, dict[str, Any]]:
    """Return the count and the worst results of each kind of fault."""
    kinds = {kind: [each for each in result.episodes if each.kind == kind] for kind in FAULTS}
    return {
        kind: {
            "count": len(episodes),
            "stall_s": max(each.stall_s for each in episodes),
            "recover_s": max((each.recover_s for each in episodes if each.recover_s is not None), default=None),
            "received_bytes": max(each.received_bytes for each in episodes),
            "snapshots": sum(each.snapshots for each in episodes),
        }
        for kind, episodes in kinds.items()
        if episodes
    }


def to_json(result: SoakResult) -> dict[str, Any]:
    """Return the result as plain values."""
    return asdict(result) | {"faults": _by_kind(result)}


def as_table(result: SoakResult) -> str:
    """Return the result as text."""
    options = result.options
    titles = ("count", "longest\nstall, s", "longest\nrecovery, s", "most MB to\nrecover", "snapshots\nfetched")
    rows = [
        [
            *(kind, str(each["count"])),
            *(f"{each[name]:.1f}" if each[name] else ABSENT for name in ("stall_s", "recover_s")),
            *(f"{each['received_bytes'] / MB:.1f}", str(each["snapshots"])),
        ]
        for kind, each in _by_kind(result).items()
    ]
    foot = ["bound", "", f"{options.stall_s:.1f}", f"{options.recover_within_s:.1f}", "", ""]
    return report(result, render([Column("fault", right=False), *map(Column, titles)], rows, foot=[foot]))


def report(result: SoakResult, table: str) -> str:
    """Return a table of the episodes, with the options above it and the checks below."""
    options, counts = result.options, result.counts
    lines = [
        f"{options.protocol} at {', '.join(options.sites)} of {options.matrix}, {options.mbit_per_s:g} Mbit/s,"
        f" {options.state_mb:g} MB of state, {result.seconds:.0f} s, seed {options.seed}",
        f"limits: {', '.join(f'{name}={value}' for name, value in options.limits.items()) or 'default'}",
        "",
        table,
        "",
        f"commands: {counts['answered']:,} answered, {counts['rejected']} rejected, {counts['unknown']} unknown;"
        f" {counts['history']:,} on shared keys; {counts['written_bytes'] / MB:,.0f} MB written",
        *([f"local reads: at least {result.local_reads:,}"] if options.local_reads else []),
        f"lock: acquired {counts['locks']} times, lost {counts['locks_lost']} times",
        *(
            f"{name} of a replica: peak {peak / MB:,.0f} MB, bound {result.bound_bytes[name] / MB:,.0f} MB"
            for name, peak in result.peak_bytes.items()
        ),
        *([f"batches were scheduled with the cores {', '.join(result.cores)}"] if result.cores else []),
        f"links and clients ran up to {result.lag_s:.1f} s late; a busy machine lengthens stalls and recoveries",
        *result.wrong,
        f"FAILED: logs, history and data are kept in {result.kept}" if result.wrong else "all checks passed",
    ]
    return "\n".join(lines)


def soak_options(overrides: tuple[str, ...], **chosen: Any) -> SoakOptions:
    """Return the options of a command line. Raises ConfigError."""
    return SoakOptions(limits=_limits(overrides), **chosen)


def _limits(overrides: tuple[str, ...]) -> dict[str, int]:
    """Return the limits that `--set` changes. Raises ConfigError."""
    for override in overrides:
        if not override.startswith("limits."):
            raise ConfigError(f"--set {override}: a soak takes only limits, such as limits.away_bytes=0")
    limits, defaults = Config.parse(_ANY_CLUSTER, source="--set", overrides=overrides).limits, LimitsConfig()
    return {name: value for name, value in asdict(limits).items() if value != getattr(defaults, name)}


def number_option[F: Callable[..., Any]](
    flag: str, name: str, default: float, text: str, kind: Amount = POSITIVE
) -> Callable[[F], F]:
    """Return an option that takes a number."""
    return click.option(flag, name, default=default, show_default=True, type=kind, help=text)


@click.command()
@PROTOCOL.option("protocol", DEFAULT_PROTOCOL)
@MATRIX.option("matrix", DEFAULT_MATRIX)
@click.option("--sites", default="", metavar="A,B,…", help="Sites of the matrix. Default: its first three.")
@number_option("--mbit", "mbit_per_s", 200, "Bandwidth of each link and direction, in Mbit/s.", Amount(1, 100_000))
@number_option(
    "--seconds", "seconds", 300, "Time under faults. Each kind occurs at least once, however long that takes."
)
@number_option("--state-mb", "state_mb", 20, "Size of all values.", Amount(1, 100_000))
@number_option("--rate", "rate_per_s", 5, "A client of small commands pauses 1/RATE s on average.", Amount(1, 1_000))
@number_option("--write-mb", "write_mb_per_s", 0.5, "MB/s of overwrites, at most, from all sites together.")
@click.option("--faults", default=",".join(FAULTS), show_default=True, help="Kinds of faults, with commas.")
@number_option("--fault-seconds", "fault_s", 20, "A fault lasts from a tenth of this time up to all of it.")
@number_option("--stall-seconds", "stall_s", 15, "Longest allowed wait of a client that can reach a majority.")
@number_option(
    "--recover-seconds", "recover_s", 30, "Longest allowed recovery, plus twice a link's time for the state."
)
@click.option("--local-reads", is_flag=True, help="Let every replica read the shared keys locally.")
@click.option("--set", "overrides", multiple=True, metavar="limits.KEY=VALUE", help="Change a limit of the replicas.")
@click.option("--seed", default=1, show_default=True, help="Seed of the faults and the load.")
def soak(sites: str, faults: str, **chosen: Any) -> SoakOptions:
    """Run replicas on emulated regions through freezes, partitions, slow links, kills, damage and member changes.

    Native clients use a lock, all data types, and values of up to 800 kB. The run checks linearizability, fencing
    tokens, disk and memory bounds, availability and the time to recover. If a check fails, it keeps the logs and exits
    with 1. It needs no root. An absence writes more than limits.away_bytes (1 GiB) to each replica, under TMPDIR.

    \b
    Example: python -m tests.search soak --seconds 1200 --state-mb 200 --protocol raft
    """
    names = choose(chosen["matrix"], sites).sites[: None if sites else SITES_MIN]
    if not SITES_MIN <= len(names) <= MAX_REPLICAS:
        raise ConfigError(f"--sites {','.join(names)}: a soak needs {SITES_MIN} to {MAX_REPLICAS} sites")
    kinds = tuple(kind.strip() for kind in faults.split(","))
    if not FAULTS.keys() >= set(kinds):
        raise ConfigError(f"--faults {faults}: choose from {', '.join(FAULTS)}")
    if chosen["seconds"] * chosen["rate_per_s"] * len(names) > 0.9 * OPERATIONS_MAX:
        raise ConfigError(f"the history holds {OPERATIONS_MAX:,} commands: lower --seconds or --rate")
    return soak_options(sites=names, faults=kinds, **chosen)


EXPERIMENT: Final = Experiment("soak", soak, run_soak, as_table, to_json)
