"""An existing cluster: the load of one of its sites (`epaxos bench site`), and its round trips (`bench matrix`)."""

import time
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import click
import trio

from epaxos._version import VERSION
from epaxos.bench.experiments.compare import CLIENTS, CompareOptions
from epaxos.bench.harness import processors
from epaxos.bench.harness.cell import Progress, send
from epaxos.bench.harness.comparison import Seen
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.live import LiveReplica
from epaxos.bench.harness.options import flags_of
from epaxos.bench.load.open_loop import Resp, Site
from epaxos.bench.load.schedule import Kind
from epaxos.bench.load.tally import Tally
from epaxos.bench.load.workload import YCSB, CellLoad, lead_us
from epaxos.bench.report.compare import metrics, section
from epaxos.bench.report.conclusions import Findings
from epaxos.bench.report.plain import Result
from epaxos.bench.report.site_files import comparison, symmetric
from epaxos.errors import ConfigError, EpaxosError
from epaxos.node.config import Config
from epaxos.runtime.nursery import bare_nursery
from epaxos.runtime.terminal.amount import NOT_NEGATIVE, PERCENT, Amount
from epaxos.runtime.terminal.console import Console
from epaxos.topology.files import as_toml

_WAIT_MAX_S: Final = 86_400
_MARGIN_S: Final = 1.0
"""The time to connect before the load, and for the other sites to finish after it."""
_DELETE_WITHIN_S: Final = 120.0

_CONFIG = click.option(
    "--config",
    "path",
    type=click.Path(dir_okay=False),
    default="cluster.toml",
    show_default=True,
    help="The cluster's configuration file.",
)


@dataclass(frozen=True)
class SiteOptions:
    """The settings of the load on one site of an existing cluster."""

    config: Config
    site: str
    load: CellLoad
    start_s: int | None
    """Unix time, or None to start at once."""
    prefix: str


async def run_site(options: SiteOptions, progress: Progress) -> Result:
    """Load one replica, then delete the keys that this site wrote. Raises EpaxosError if the load cannot start."""
    replica, load = LiveReplica(options.config, options.site), options.load
    progress("measuring the links")
    links_us = await replica.links_us(1)
    before = _identity(await replica.status(), options.config)
    if options.site not in before["voters"]:
        raise ConfigError(f"{options.site} is no voter: choose from {', '.join(before['voters'])}")
    plans = load.schedule(before["voters"])
    start_s = options.start_s or int(time.time())
    prefix = f"{options.prefix}{start_s}:".encode()
    await replica.delete([prefix])  # fails now if this user may not write there
    if options.start_s is not None:
        await _wait_until(start_s, progress)
    place = Site(replica.connect, plans[options.site], Tally(), partial(Resp, prefix))
    written = {prefix + key for own in place.plan for each in own if each.kind is not Kind.READ for key in each.keys}
    wrong = []
    try:
        first_s = trio.current_time() + _MARGIN_S + lead_us(plans) / 1e6
        async with bare_nursery() as nursery:
            nursery.start_soon(send, [place], load.shape(), first_s, progress)
            await trio.sleep_until(first_s)
            spent = processors.spent()
        busy_share = processors.busy_share(spent, processors.spent())
        await trio.sleep_until(first_s + load.shape().duration_s + _MARGIN_S)
        try:
            if _identity(await replica.status(), options.config) != before:
                wrong.append("the leader, the voters or the protocol changed during the run")
        except EpaxosError as error:
            wrong.append(f"no status after the run: {error}")
    finally:
        progress("deleting the keys")
        if not await _delete(options, sorted(written)):
            wrong.append(f"keys that begin with {prefix.decode()} are left: delete them")
        elif place.tally.failed:
            wrong.append(f"unanswered writes may still be applied, and leave keys that begin with {prefix.decode()!r}")
    return before | {
        "site": options.site,
        "start_s": start_s,
        "prefix": options.prefix,
        "load": asdict(load),
        "links_us": links_us,
        "seen": Seen.of(place.tally)._asdict(),
        "busy_share": busy_share,
        "reasons": dict(place.tally.reasons) | dict.fromkeys(wrong, 1),
        "wrong": wrong + ["commands failed"] * bool(place.tally.failed),
    }


async def _delete(options: SiteOptions, keys: list[bytes]) -> bool:
    """Delete keys at the site's replica, or else at any other, even after Ctrl-C. Return True if that worked."""
    with trio.CancelScope(shield=True), trio.move_on_after(_DELETE_WITHIN_S):
        for name in dict.fromkeys([options.site, *options.config.names]):
            replica = LiveReplica(options.config, name)
            try:
                await replica.status()  # fails sooner than a write, which is retried
                await replica.delete(keys)
            except* EpaxosError:
                pass
            else:
                return True
    return False


def _identity(status: Result, config: Config) -> Result:
    """Return the facts that must be the same at all sites, throughout a run."""
    voters, leader = list(dict(status.get("voters", ())) or config.names), status["detail"].get("leader")
    return {
        "cluster": config.cluster,
        "voters": voters,
        "leader": None if leader is None else voters[leader],
        "version": VERSION,
    } | {name: status.get(name) for name in ("protocol", "cluster_id", "cluster_version")}


async def _wait_until(start_s: int, progress: Progress) -> None:
    if time.time() > start_s:
        raise ConfigError("--start passed before this site was ready: give all sites a later time")
    while (left_s := start_s - time.time()) > 0:
        progress(f"waiting {left_s:.0f} s for the start")
        await trio.sleep(min(left_s, 1))


def _start_s(text: str) -> int | None:
    if text == "now":
        return None
    now = datetime.now(UTC)
    try:
        start_s = int(text if text.isdecimal() else datetime.fromisoformat(f"{now.date()}T{text}Z").timestamp())
    except ValueError:
        raise ConfigError(f"--start {text}: give HH:MM or HH:MM:SS in UTC, Unix seconds, or now") from None
    if not now.timestamp() < start_s <= now.timestamp() + _WAIT_MAX_S:
        raise ConfigError(f"--start {text} has passed, or is over a day away: it is {now:%H:%M:%S} UTC")
    return start_s


@click.command()
@click.argument("name")
@_CONFIG
@click.option("--start", default="now", show_default=True, help="The common start: HH:MM[:SS] in UTC, or Unix seconds.")
@click.option("--prefix", default="bench:", show_default=True, help="All keys begin with this and the start time.")
@click.option("--workload", type=click.Choice(list(YCSB)), help="A workload of YCSB.")
@click.option("--conflicts", type=PERCENT, help="Or: percent of the commands on one hot key. Default: 0.")
@click.option("--zipf", type=NOT_NEGATIVE, help="Or: the Zipf exponent of keys that all sites share.")
@flags_of(CompareOptions, "read_share", "value_bytes", "keys", "zipf_keys", "seconds", "rate_per_s")
@click.option("--clients", default=CompareOptions.clients, show_default=True, type=CLIENTS, help="Open-loop clients.")
@flags_of(CompareOptions, "seed", "seeds")
def site(name: str, path: str, start: str, prefix: str, **chosen: Any) -> SiteOptions:
    """Measure the latency of a running key-value store at the replica NAME.

    Run it near each replica with the same options, and give all files to `epaxos bench report`. It touches only keys
    under its own prefix, and deletes them afterwards. It logs in as other clients do (EPAXOS_USER, EPAXOS_PASSWORD).

    \b
    Example: epaxos bench site CA --workload ycsb-a --start 14:30 --out CA.json
    """
    given = {"workloads": chosen.pop("workload"), "zipf": chosen.pop("zipf"), "conflicts": chosen.pop("conflicts")}
    kinds = {key: (value / 100 if key == "conflicts" else value,) for key, value in given.items() if value is not None}
    if len(kinds) > 1:
        raise ConfigError("a run has one workload: give only one of --workload, --conflicts and --zipf")
    chosen |= {"conflicts": () if kinds else (0.0,), **kinds}
    options = CompareOptions(**chosen)
    options.warn_of_unused_flags()
    (load,) = options.loads()
    return SiteOptions(Config.load(path), name, load, _start_s(start), prefix)


@click.command()
@_CONFIG
@click.option("--seconds", default=5.0, show_default=True, type=Amount(1, 3600), help="Time to watch the links.")
def matrix(path: str, seconds: float) -> None:
    """Print the round trips of an existing cluster as a matrix, for `epaxos plan`, labs and benchmarks.

    They are the medians of the replicas' own pings. It writes nothing to the cluster.

    \b
    Example: epaxos bench matrix >live.toml && epaxos topology bounds live.toml
    """
    config, console = Config.load(path), Console(False)
    links_us: dict[str, dict[str, int]] = {}

    async def watch(name: str) -> None:
        links_us[name] = await LiveReplica(config, name).links_us(seconds)

    async def watch_voters() -> list[str]:
        voters: list[str] = _identity(await LiveReplica(config, config.names[0]).status(), config)["voters"]
        async with bare_nursery() as nursery:
            for name in voters:
                nursery.start_soon(watch, name)
        return voters

    console.progress(f"watching the links for {seconds:g} s")
    found = symmetric(config.cluster, trio.run(watch_voters), links_us)
    source = f"pings over {seconds:g} s, {datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
    console.say(as_toml(replace(found, description=f"The cluster {config.cluster}", source=source)))


EXPERIMENT: Final = Experiment(
    "site",
    site,
    run_site,
    lambda result: Findings(comparison([result])).text(),
    dict,
    lambda result: metrics(comparison([result])),
    lambda result: section(comparison([result])),
)
