"""The options and help of `epaxos scrub`."""

from collections.abc import Sequence

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.console import Console


@click.command()
@click.option("--at", metavar="NAME", help="Check only this replica.")
@client_options
@json_option
def scrub(at: str | None, config_path: str, overrides: Sequence[str], as_json: bool) -> int:
    """Check the disks of running replicas now, and have damaged records repaired.

    Each replica reads all its records, at most 16 MiB a second, while it serves. It does so once a day by itself. Exit
    0 if every replica was checked and is sound; otherwise 1. An interrupt does not stop the replicas' checks. It needs
    the role admin.

    Example: epaxos scrub --config cluster.toml
    """
    import trio

    from epaxos.cli import scrub as module

    return trio.run(module.scrub, config_with(at, config_path, overrides, by_name=True), at, Console(as_json))


COMMANDS = (scrub,)
