"""The options and help of `epaxos health` and `epaxos top`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from epaxos.cli.options import config_option, config_with, json_option, set_option, user_option
from epaxos.config import Config
from epaxos.terminal.console import Console


@click.command()
@click.option("--at", metavar="NAME", help="Ask only this replica.")
@config_option
@set_option
@user_option
@json_option
def health(at: str | None, config_path: str, overrides: Sequence[str], as_json: bool) -> int:
    """Say in one line whether the cluster is healthy, degraded or down.

    Exit 0 if every replica that was asked is ready and takes writes; otherwise 1. A degraded cluster still serves, but
    may not survive the restart of another replica.

    Example: epaxos health --at CA
    """
    from epaxos.cli import health as module

    return module.run(config_with(at, config_path, overrides), at, Console(as_json))


@click.command()
@click.option("--once", is_flag=True, help="Print one table and exit, as with a pipe or --json.")
@config_option
@set_option
@user_option
@json_option
def top(once: bool, config_path: str, overrides: Sequence[str], as_json: bool) -> int:
    """Show all replicas live: rate, latency beside its optimum, fast path, round trips, lag, disk and memory.

    Rate and latency are those of a replica's own clients in the last 5 s. The optimum is one round trip to its nearest
    majority. A narrow terminal shows fewer columns. Press q to quit.

    Example: epaxos top --config cluster.toml
    """
    from epaxos.cli import top as module

    return module.run(Config.load(config_path, overrides), Console(as_json), once=once)


COMMANDS = (health, top)
