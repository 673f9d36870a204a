"""The options and help of `epaxos lock`."""

from collections.abc import Sequence
from functools import partial

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime import system
from epaxos.runtime.terminal.amount import LIFETIME, NOT_NEGATIVE
from epaxos.runtime.terminal.console import Console


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="COMMAND...")
@click.option("--ttl", type=LIFETIME, default=10.0, show_default=True, help="The lock's TTL, in seconds.")
@click.option("--wait", "wait_s", type=NOT_NEGATIVE, metavar="SECONDS", help="How long to wait; 0 tries once.")
@click.option("--near", metavar="NAME", help="Prefer this replica.")
@client_options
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

    Signals go to the command's process group. The lock is released when the whole group has exited. After
    SIGKILL of this process the group is killed, and the lock expires after --ttl.

    Example: epaxos lock --wait 0 nightly -- ./backup.sh --full
    """
    system.demand("`epaxos lock`", or_macos=True)
    import trio

    from epaxos.cli import lock as module

    config, console = config_with(None, config_path, overrides, by_name=near is not None), Console(as_json)
    return trio.run(partial(module.run, config, near, name, command, ttl=ttl, wait_s=wait_s, console=console))


COMMANDS = (lock,)
