"""The command `epaxos`. A command imports its modules only when it runs, so that `--help` answers at once."""

from __future__ import annotations

import importlib
import os
import platform
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Literal, NoReturn

import click

from epaxos._version import VERSION
from epaxos.cli import checks, words
from epaxos.cli.options import config_option, json_option, set_option
from epaxos.config import Config, nearest
from epaxos.protocols.registry import DEFAULT_PROTOCOL, PROTOCOLS
from epaxos.terminal.amount import LIFETIME, NOT_NEGATIVE, PERCENT, POSITIVE
from epaxos.terminal.console import EXIT_DONE, Console, run_line


def _print_version(context: click.Context, option: click.Parameter, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        click.echo(_version())
        context.exit()


def _version() -> str:
    """Return the release, the Python version, and whether compiled modules are in use."""
    for module in ("epaxos.replica", "epaxos.kv.server.gateway"):
        importlib.import_module(module)  # importing chooses between compiled modules and their fallbacks
    from epaxos.accel import in_use, summary

    text = f"epaxos {VERSION}, Python {platform.python_version()}, {summary()}"
    pure = sorted({name.split(".")[0] for name, kind in in_use().items() if kind == "pure"})
    return f"{text} (pure: {', '.join(pure)})" if summary() == "mixed" else text


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Print the version."
)
def cli() -> None:
    """A leaderless, geo-distributed consensus engine (EPaxos) and a linearizable key-value store.

    Exit codes: 0 done, 1 failed (certainly not applied), 2 usage or configuration, 3 outcome unknown, 130 interrupted.

    Example: epaxos demo --seconds 10
    """


@cli.command()
@click.argument("name")
@config_option
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="The data directory, created if it is missing.",
)
@set_option
@click.option(
    "--log",
    "log_form",
    type=click.Choice(["auto", "json", "text"]),
    default="auto",
    show_default=True,
    help="The format of the event log. auto: text on a terminal, JSON lines elsewhere.",
)
@click.option("--trace", is_flag=True, help="Also log protocol events: one line for each committed batch.")
@click.option("--emulate", metavar="MATRIX", help="Delay messages to peers as in this matrix: a name, or a file.")
@click.option("--exit-with-parent", is_flag=True, help="Shut down when the parent process exits.")
@json_option
def replica(
    name: str,
    config_path: str,
    data: Path,
    overrides: Sequence[str],
    log_form: Literal["auto", "json", "text"],
    trace: bool,
    emulate: str | None,
    exit_with_parent: bool,
    as_json: bool,
) -> None:
    """Run the replica NAME with the key-value store, and serve Redis clients, until SIGINT or SIGTERM.

    The event log goes to stderr; with --json, as JSON lines, to stdout.

    Example: epaxos replica CA --config cluster.toml --data ./ca
    """
    parent = os.getppid() if exit_with_parent else None
    from epaxos.cli.replica import serve
    from epaxos.net import host
    from epaxos.observe.log import Log
    from epaxos.observe.outlet import unwaited
    from epaxos.shell.watchdog import Watchdog

    # a paused pager must not stop the replica
    sys.stdout, sys.stderr = unwaited(sys.stdout), unwaited(sys.stderr)
    found = Config.load(config_path, overrides)
    # the log is the only result of a replica, so with --json it goes to stdout
    out = sys.stdout if as_json else sys.stderr
    log = Log(name, found.names, out=out, form="json" if as_json else log_form, trace=trace)
    watchdog = Watchdog()
    with watchdog.watching():
        host.run(partial(serve, watchdog, found, name, data=data, log=log, matrix=emulate, parent=parent))


@cli.command()
@click.option("--matrix", default="gryff5", show_default=True, help="Round trips: a built-in matrix, or a file.")
@click.option(
    "--protocol", type=click.Choice(list(PROTOCOLS)), default=DEFAULT_PROTOCOL, show_default=True, help="The protocol."
)
@click.option("--seconds", type=POSITIVE, default=48.0, show_default=True, help="How long to measure.")
@click.option(
    "--clients", type=click.IntRange(min=1), default=10, show_default=True, help="Open-loop clients at each site."
)
@click.option("--rate", type=POSITIVE, default=2.5, show_default=True, help="Commands a second of each client.")
@click.option(
    "--conflict", type=PERCENT, default=2.0, show_default=True, help="Percent of the commands on one hot key."
)
@click.option("--seed", type=int, default=1, show_default=True, help="The seed of the load.")
@click.option("--leader", metavar="SITE", help="The site of the leader, for a protocol that has one.")
@click.option("--check", is_flag=True, help="Exit 1 if a site misses its bound.")
@json_option
def demo(
    matrix: str,
    protocol: str,
    seconds: float,
    clients: int,
    rate: float,
    conflict: float,
    seed: int,
    leader: str | None,
    check: bool,
    as_json: bool,
) -> int:
    """Run a cluster of real processes on this machine, with emulated wide-area links, and print its latencies.

    Example: epaxos demo --matrix gryff5 --seconds 10 --conflict 10
    """
    from epaxos.cli import demo as module

    options = module.DemoOptions(
        matrix=matrix,
        protocol=protocol,
        seconds=seconds,
        clients=clients,
        rate_per_s=rate,
        hot_share=conflict / 100,
        seed=seed,
        leader=leader,
        check=check,
    )
    return module.main(options, Console(as_json))


@cli.command()
@click.argument("matrix")
@click.option("--clients", default="", metavar="SITE[=WEIGHT],…", help="The sites of clients (default: every site).")
@click.option(
    "--replicas",
    "sizes",
    default="",
    metavar="N,…",
    help="Numbers of replicas (default: 3, 5, 7, 9 and 13, as far as there are sites).",
)
@click.option(
    "--conflict",
    "conflict_percent",
    default=2.0,
    show_default=True,
    type=PERCENT,
    help="Percent of the commands that conflict.",
)
@json_option
def plan(matrix: str, clients: str, sizes: str, conflict_percent: float, as_json: bool) -> int:
    """Compute the latency of every protocol, number of replicas and placement, and recommend one.

    Example: epaxos plan gryff5 --clients CA=3,JP --replicas 3,5
    """
    from epaxos.cli import plan as module

    module.run(matrix, clients, sizes, conflict_percent=conflict_percent, console=Console(as_json))
    return EXIT_DONE


@cli.group()
def config() -> None:
    """Create, check and explain the cluster's configuration file.

    Example: epaxos config check cluster.toml
    """


@config.command("explain")
@click.argument("names", nargs=-1, metavar="[KEY]...")
@json_option
def config_explain(names: Sequence[str], as_json: bool) -> None:
    """Explain settings: unit, range, default, and what happens at both extremes.

    Example: epaxos config explain limits.window
    """
    from epaxos.config.keys import key_docs, key_text

    known = {doc.key: doc for doc in key_docs()}
    for name in names:
        if name not in known:
            raise click.UsageError(f"no such key: {name}{nearest(name, known)}")
    docs = [doc for key, doc in known.items() if not names or key in names]
    Console(as_json).result([doc._asdict() for doc in docs], "\n\n".join(map(key_text, docs)))


@config.command("new")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--cluster", default="shop", show_default=True, help="The name of the cluster.")
@click.option("--peers", default=7401, show_default=True, help="The first replica's port for peers.")
@click.option("--clients", default=6401, show_default=True, help="The first replica's port for clients.")
@json_option
def config_new(names: Sequence[str], cluster: str, peers: int, clients: int, as_json: bool) -> None:
    """Print a starter configuration for replicas of these names on this machine.

    Example: epaxos config new CA VA IR >cluster.toml
    """
    from epaxos.cli import config_new

    found = config_new.text(names, cluster=cluster, peers=peers, clients=clients)
    Console(as_json).result(found, found.removesuffix("\n"))


@config.command("check")
@click.argument("path", type=click.Path(dir_okay=False), metavar="FILE")
@set_option
@json_option
def config_check(path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Validate a configuration file. An error says what is wrong, where, and what is allowed.

    Example: epaxos config check cluster.toml
    """
    found = Config.load(path, overrides)
    replicas = ", ".join(f"{each.name} ({each.addresses()})" for each in found.replicas)
    value = {"cluster": found.cluster, "protocol": found.protocol, "replicas": list(found.names), "ok": True}
    Console(as_json).result(
        value, f"{path}: cluster {found.cluster!r}, {found.protocol}, {found.n} replicas: {replicas}"
    )


@cli.command()
@click.argument("prefix", default="")
@click.option("--at", metavar="NAME", help="Watch at this replica only.")
@config_option
@set_option
@json_option
def watch(prefix: str, at: str | None, config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Print each change of a key that begins with PREFIX, until interrupted.

    The first line says that all keys may have changed. So does the first one after a lost connection, since changes may
    have been missed. With --json its key is null.

    Example: epaxos watch job:
    """
    import trio

    from epaxos.cli import watch as module

    trio.run(module.run, Config.load(config_path, overrides), at, prefix, Console(as_json))


@cli.command(context_settings={"allow_interspersed_args": False})
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="COMMAND...")
@click.option("--ttl", type=LIFETIME, default=10.0, show_default=True, help="The lock's TTL, in seconds.")
@click.option("--wait", "wait_s", type=NOT_NEGATIVE, metavar="SECONDS", help="How long to wait; 0 tries once.")
@click.option("--near", metavar="NAME", help="Prefer this replica.")
@config_option
@set_option
@json_option
def lock(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait_s: float | None,
    near: str | None,
    config_path: str,
    overrides: Sequence[str],
    as_json: bool,
) -> int:
    """Hold the lock NAME while COMMAND runs, and exit with its code.

    The lock has one holder at a time, across all sites. It is renewed while the command runs. If it is lost, the
    command is stopped. The environment variable EPAXOS_TOKEN holds a fencing token, which grows with every holder.

    Signals go to the command's process group. The lock is released when the whole group has exited.

    Example: epaxos lock --wait 0 nightly -- ./backup.sh --full
    """
    import trio

    from epaxos.cli import lock as module

    config, console = Config.load(config_path, overrides), Console(as_json)
    return trio.run(partial(module.run, config, near, name, command, ttl=ttl, wait_s=wait_s, console=console))


@cli.command()
@config_option
@set_option
@click.option("--watch", is_flag=True, help="Repeat every second until interrupted.")
@click.option(
    "--wait",
    "wait_s",
    type=NOT_NEGATIVE,
    metavar="SECONDS",
    help="Wait until all replicas are up, connected and caught up. Exit 1 after SECONDS.",
)
@click.option("--at", metavar="NAME", help="Ask only this replica.")
@click.option("--prometheus", is_flag=True, help="Print the metrics of the replica --at in Prometheus's text format.")
@json_option
def status(
    config_path: str,
    overrides: Sequence[str],
    watch: bool,
    wait_s: float | None,
    at: str | None,
    prometheus: bool,
    as_json: bool,
) -> int:
    """Show one row for each replica: executed commands, lag, latencies, disk.

    Exit 0 if a replica that was asked is ready to serve commands; otherwise 1.

    Example: epaxos status --config cluster.toml --watch
    """
    import trio

    from epaxos.cli import status as module

    found, console = Config.load(config_path, overrides), Console(as_json)
    if prometheus:
        if at is None or watch or wait_s is not None:
            raise click.UsageError("--prometheus prints the metrics of one replica, once: name it with --at")
        return module.metrics(found, console, at)
    if wait_s is None:
        return trio.run(partial(module.show, found, console, at=at, watch=watch))
    if watch:
        raise click.UsageError("--wait ends and --watch does not: choose one")
    return trio.run(partial(module.wait, found, console, wait_s, at=at))


@cli.command()
@config_option
@set_option
@json_option
def finish_upgrade(config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Enable the features of a new release, once a rolling upgrade has reached every replica.

    It raises the cluster version, which `epaxos status` shows. After that no replica can be downgraded.

    Example: epaxos finish-upgrade --config cluster.toml
    """
    import trio

    from epaxos.cli import upgrade

    trio.run(upgrade.finish, Config.load(config_path, overrides), Console(as_json))


@cli.command()
@click.argument("path", type=click.Path(file_okay=False, exists=True, path_type=Path), metavar="DIR")
@click.option("--verify", is_flag=True, help="Also decode everything, as a restart does.")
@json_option
def inspect(path: Path, verify: bool, as_json: bool) -> int:
    """Summarize the data directory of a stopped replica. Exit 1 if it is corrupt.

    The checksum of every record is verified. Nothing is changed.

    Example: epaxos inspect ./ca --verify
    """
    from epaxos.cli import inspect as module

    return module.run(path, verify=verify, console=Console(as_json))


@cli.command("reset-state")
@click.argument("path", type=click.Path(file_okay=False, exists=True, path_type=Path), metavar="DIR")
@click.option("--force", is_flag=True, help="Also if no divergence is recorded. At least one peer must keep its state.")
@json_option
def reset_state(path: Path, force: bool, as_json: bool) -> None:
    """Discard the state of a stopped replica that has diverged. Its votes and its log stay.

    At its next start the replica fetches a snapshot from a peer, and serves no client until then.

    Example: epaxos reset-state ./ca
    """
    from epaxos.cli import reset_state as module

    module.run(path, force=force, console=Console(as_json))


class _Package(click.Group):
    """A group with the commands of a package, which is imported when they are needed."""

    def _group(self) -> click.Group:
        group: click.Group = getattr(importlib.import_module(f"epaxos.{self.name}.__main__"), str(self.name))
        return group

    def list_commands(self, ctx: click.Context) -> list[str]:
        return self._group().list_commands(ctx)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return self._group().get_command(ctx, cmd_name)


for _name, _about, _example in (
    ("bench", "Benchmark clusters, as real processes on this machine or in virtual time.", "kill --matrix gryff5"),
    ("topology", "Show latency matrices and their bounds, and emulate regions.", "bounds gryff5"),
):
    cli.add_command(_Package(_name, help=f"{_about}\n\nExample: epaxos {_name} {_example}"))


for _command in (*checks.COMMANDS, *words.COMMANDS):
    cli.add_command(_command)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return the exit code."""
    return run_line(cli, "epaxos", arguments)


def main() -> NoReturn:
    """The console script."""
    sys.exit(run())
