"""The options and help of `epaxos import` and `epaxos export`."""

import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.console import Console


@click.command("import")
@click.argument("url")
@click.option("--match", default="*", metavar="PATTERN", help="Copy only the keys that match this pattern of SCAN.")
@click.option("--prefix", default="", help="Put this before each key, as for the keys of a numbered database.")
@click.option("--replace", is_flag=True, help="Overwrite the keys that the cluster has.")
@click.option("--dry-run", is_flag=True, help="Change nothing, and name what the cluster could not hold or serve.")
@click.option("--at", metavar="NAME", help="Write at this replica, best a near one. Default: the first that serves.")
@client_options
@json_option
def import_(
    url: str,
    match: str,
    prefix: str,
    at: str | None,
    config_path: str,
    overrides: Sequence[str],
    as_json: bool,
    **chosen: bool,
) -> int:
    """Copy the keys of a running Redis or Valkey into a running cluster, and compare both.

    URL is redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]. The password may also be in REDISCLI_AUTH. For TLS write
    rediss://, with the parameters ssl_ca_certs, ssl_certfile and ssl_keyfile as needed.

    Stop the programs that write to the source first. The command names each key that is not equal at its end, and
    exits with 0 only if there is none. After an interruption, run it again.

    A cache is better left on Redis: the store evicts nothing. Where you merge databases with --prefix, give each
    program a user with its prefix. Otherwise its FLUSHDB deletes the keys of all.

    Example: epaxos import redis://10.0.0.9 --dry-run

    Example: epaxos import redis://10.0.0.9/1 --prefix jobs:
    """
    from epaxos.cli.importing import import_keys
    from epaxos.cli.importing.redis_connection import Source

    choices = import_keys.Choices(os.fsencode(match), os.fsencode(prefix), **chosen)
    return import_keys.run(Source.parse(url), config_with(at, config_path, overrides), at, choices, Console(as_json))


@click.command()
@click.argument("path", type=click.Path(dir_okay=False, readable=False, path_type=Path), metavar="FILE")
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON. It goes to stderr in any case.")
def export(path: Path, as_json: bool) -> None:
    """Write the keys of a backup to standard output, as Redis commands for `redis-cli --pipe`.

    The commands restore types, expiry times and the groups of streams in Redis 7.0 or later, and in Valkey. They
    replace keys of the same names, and leave the others.

    Example: epaxos export shop.backup | redis-cli -h 10.0.0.9 --pipe
    """
    if sys.stdout is None or sys.stdout.isatty():
        raise click.UsageError("standard output is closed or a terminal: pipe it into `redis-cli --pipe`, or a file")
    from epaxos.cli import backup as module

    console = Console(as_json)
    console.make_private()
    keys = module.export(path, console)
    with redirect_stdout(sys.stderr):
        console.result({"keys": keys}, f"keys exported: {keys:,}")


COMMANDS = (import_, export)
