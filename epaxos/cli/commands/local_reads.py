"""The options and help of `epaxos local-reads`."""

from collections.abc import Sequence
from typing import Any

import click

from epaxos.cli.options import client_options, config_with, dry_run_option, json_option, refuse_group_options
from epaxos.node.membership.lease_change import LeaseChange, encoded
from epaxos.runtime.terminal.console import Commands, Console


def _change(wanted: LeaseChange, config_path: str, overrides: Sequence[str], as_json: bool, dry_run: bool) -> None:
    import trio

    from epaxos.cli import local_reads as module

    trio.run(module.change, config_with(None, config_path, overrides, by_name=True), wanted, dry_run, Console(as_json))


@click.group(cls=Commands, invoke_without_command=True)
@client_options
@json_option
@click.pass_context
def local_reads(context: click.Context, /, config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Show or change the key prefixes that are read without a round trip.

    Such reads stay linearizable, and clients change nothing. Without a subcommand it shows the prefixes, their
    leaseholders, who is revoked and why, and the share of local reads. Read the warning of `add` first.

    Example: epaxos local-reads
    """
    if context.invoked_subcommand is not None:
        refuse_group_options(context)
        return
    import trio

    from epaxos.cli import local_reads as module

    trio.run(module.show, config_with(None, config_path, overrides, by_name=True), Console(as_json))


@local_reads.command()
@click.argument("prefixes", nargs=-1, required=True, metavar="PREFIX...")
@click.option(
    "--at",
    "holders",
    multiple=True,
    metavar="NAME,…",
    help="The voters that read locally, and that writes wait for (default: every voter, future ones too).",
)
@click.option(
    "--lease-ms",
    type=int,
    metavar="MS",
    help="The length of the leases of all prefixes, and the longest wait of a write for a dead leaseholder "
    "(default: unchanged; at first 1000, or 4.5 of the longest round trips if that is more).",
)
@dry_run_option
@client_options
@json_option
def add(prefixes: tuple[str, ...], holders: tuple[str, ...], lease_ms: int | None, **options: Any) -> None:
    """Read the keys under each PREFIX locally. Their writes then wait for the farthest leaseholder.

    The empty prefix '' covers all keys. A prefix that is there already gets the new leaseholders.

    Warning: safety then depends on the rates of clocks, which must be right within 14 %. A holder in a virtual machine
    that is paused or migrated with its clocks stopped can serve stale reads for up to 3/4 of a lease afterwards. Do
    not pause such a machine, or run its replica with --clock-device.

    Example: epaxos local-reads add config: flags:
    """
    names = tuple(name.strip() for each in holders for name in each.split(","))
    _change(LeaseChange(add=encoded(prefixes), holders=names, lease_ms=lease_ms), **options)


@local_reads.command()
@click.argument("prefixes", nargs=-1, required=True, metavar="PREFIX...")
@dry_run_option
@client_options
@json_option
def remove(prefixes: tuple[str, ...], **options: Any) -> None:
    """Read the keys under each PREFIX by quorum again. Without any prefix left, safety depends on no clock.

    Example: epaxos local-reads remove flags:
    """
    _change(LeaseChange(remove=encoded(prefixes)), **options)


COMMANDS = (local_reads,)
