"""The options and help of `epaxos watch`."""

from collections.abc import Sequence

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.console import Console


@click.command()
@click.argument("prefix", default="")
@click.option("--at", metavar="NAME", help="Watch at this replica only.")
@client_options
@json_option
def watch(prefix: str, at: str | None, config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Print each change of a key that begins with PREFIX, until interrupted.

    The first line says that all keys may have changed. So does the first one after a lost connection, since changes may
    have been missed. With --json its key is null.

    Example: epaxos watch job:
    """
    import trio

    from epaxos.cli import watch as module

    trio.run(module.run, config_with(at, config_path, overrides), at, prefix, Console(as_json))


COMMANDS = (watch,)
