"""The options and help of `epaxos status`."""

from collections.abc import Sequence
from functools import partial

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.amount import NOT_NEGATIVE
from epaxos.runtime.terminal.console import Console


@click.command()
@client_options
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

    found, console = config_with(at, config_path, overrides, by_name=True, wait_s=wait_s), Console(as_json)
    if prometheus:
        if at is None or watch or wait_s is not None:
            raise click.UsageError("--prometheus prints the metrics of one replica, once: name it with --at")
        return module.metrics(found, console, at)
    if wait_s is None:
        return trio.run(partial(module.show, found, console, at=at, watch=watch))
    if watch:
        raise click.UsageError("--wait ends and --watch does not: choose one")
    return trio.run(partial(module.wait, found, console, wait_s, at=at))


COMMANDS = (status,)
