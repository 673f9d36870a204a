"""The options and help of `epaxos inspect`."""

from pathlib import Path

import click

from epaxos.cli.options import json_option, source_of
from epaxos.runtime.terminal.console import EXIT_DONE, Console


@click.command()
@click.argument("path", type=click.Path(exists=True, allow_dash=True), metavar="DIR|FILE")
@click.option("--verify", is_flag=True, help="Also decode everything, as a restart does.")
@json_option
def inspect(path: str, verify: bool, as_json: bool) -> int:
    """Summarize a backup, or the data directory of a stopped replica. Exit 1 if it is corrupt.

    The checksum of every record is verified. Nothing is changed. The FILE `-` is standard input.

    Example: epaxos inspect ./ca --verify
    """
    from epaxos.cli import backup, inspect as module

    source = source_of(path)
    if isinstance(source, Path) and source.is_dir():
        return module.run(source, verify=verify, console=Console(as_json))
    backup.inspect(source, Console(as_json))
    return EXIT_DONE


COMMANDS = (inspect,)
