"""The options and help of `epaxos health` and `epaxos top`."""

from collections.abc import Sequence
from functools import partial

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime import system
from epaxos.runtime.terminal.amount import NOT_NEGATIVE
from epaxos.runtime.terminal.console import Console


@click.command()
@click.option("--at", metavar="NAME", help="Ask only this replica, about itself and its links.")
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="Exit 0 only if the cluster would serve reads and writes without this replica.",
)
@click.option("--wait", "wait_s", type=NOT_NEGATIVE, metavar="SECONDS", help="Ask again until the exit code is 0.")
@client_options
@json_option
def health(
    at: str | None,
    without: Sequence[str],
    wait_s: float | None,
    config_path: str,
    overrides: Sequence[str],
    as_json: bool,
) -> int:
    """Say in one line whether the cluster is healthy, degraded or down, and how many more voters may fail.

    Exit 0 if all voters and read replicas are ready, linked in both directions and take writes, and none has a fault,
    such as damaged data or a differing state; otherwise 1. Before you stop a replica, ask with --without.

    Example: epaxos health --at CA

    Example: epaxos health --without VA --wait 60
    """
    import trio

    from epaxos.cli import health as module

    if without and at is not None:
        raise click.UsageError("--without needs the answers of all replicas: leave out --at")
    config, console = config_with(at, config_path, overrides, by_name=True, wait_s=wait_s), Console(as_json)
    if without:
        return trio.run(partial(module.show_without, config, console, without, within_s=wait_s or 0))
    return trio.run(partial(module.show, config, console, at=at, within_s=wait_s or 0))


@click.command()
@click.option("--once", is_flag=True, help="Print one table and exit, as with a pipe or --json.")
@client_options
@json_option
def top(once: bool, config_path: str, overrides: Sequence[str], as_json: bool) -> int:
    """Show all replicas live: rate, latency compared with its optimum, fast path, round trips, lag, disk and memory.

    Rate and latency are those of a replica's own clients in the last 5 s. The optimum is one round trip to its nearest
    majority. A narrow terminal shows fewer columns. Press q to quit.

    Example: epaxos top --config cluster.toml
    """
    system.demand("`epaxos top`", or_macos=True)
    from epaxos.cli import top as module

    return module.run(config_with(None, config_path, overrides, by_name=True), Console(as_json), once=once)


COMMANDS = (health, top)
