"""The options and help of `epaxos members` and `epaxos protocol`."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from epaxos.cli.options import client_options, config_with, dry_run_option, json_option, refuse_group_options
from epaxos.node.membership.change import TIMEOUT_S, ChangeRequest
from epaxos.protocols.registry import PROTOCOLS, spec_of
from epaxos.runtime.terminal.amount import POSITIVE
from epaxos.runtime.terminal.console import Commands, Console
from epaxos.runtime.terminal.open_choice import OpenChoice

timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=POSITIVE,
    default=TIMEOUT_S,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for learners to catch up, and for the commit.",
)


def _options(command: Callable[..., None]) -> Callable[..., None]:
    return client_options(json_option(command))


def _change(
    change: ChangeRequest,
    config_path: str,
    overrides: Sequence[str],
    as_json: bool,
    timeout_s: float = TIMEOUT_S,
    dry_run: bool = False,
) -> None:
    import trio

    from epaxos.cli import members as module

    run = module.check if dry_run else module.change
    trio.run(run, config_with(None, config_path, overrides, by_name=True), change, timeout_s, Console(as_json))


@click.group(cls=Commands, invoke_without_command=True)
@click.option("--toml", "as_toml", is_flag=True, help="Print the file with the current members.")
@click.option("--settle", is_flag=True, help="Decide a change whose outcome is unknown, and record moved addresses.")
@_options
@click.pass_context
def members(context: click.Context, /, as_toml: bool, settle: bool, **options: Any) -> None:
    """Show the voters and learners of a running cluster, or change them.

    The cluster stores its members, and the file only says where to find it. Clients are served throughout a change.

    Example: epaxos members --toml
    """
    if context.invoked_subcommand is not None:
        refuse_group_options(context)
    elif settle and as_toml:
        raise click.UsageError("choose one of --settle and --toml")
    elif settle:
        _change(ChangeRequest(), **options)
    else:
        import trio

        from epaxos.cli import members as module

        path = options["config_path"]
        config = config_with(None, path, options["overrides"], by_name=True)
        if as_toml and config.is_of_endpoints:
            raise click.UsageError("--toml rewrites a file: name it with --config")
        trio.run(module.show, config, path if as_toml else None, Console(options["as_json"]))


@members.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@timeout_option
@dry_run_option
@_options
def add(names: tuple[str, ...], **options: Any) -> None:
    """Make learners voters, all in one step, once they have caught up.

    First add each NAME to the file, and start it with `epaxos replica NAME --join`, or its program with `join=True`.

    Example: epaxos members add OR JP
    """
    _change(ChangeRequest(add=names), **options)


@members.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@dry_run_option
@_options
def remove(names: tuple[str, ...], **options: Any) -> None:
    """Remove voters, running or dead, all in one step.

    A running one drains its clients first. Stop it only after this command has succeeded.

    Example: epaxos members remove OR JP
    """
    _change(ChangeRequest(remove=names), **options)


@members.command()
@click.argument("name")
@click.option("--with", "successor", metavar="NAME", help="The name of the learner, if it has another.")
@timeout_option
@dry_run_option
@_options
def replace(name: str, successor: str | None, **options: Any) -> None:
    """Give the vote of NAME to a learner on a new disk or machine, once that has caught up.

    First start the replica NAME on an empty directory. The old one may be running or dead.

    Example: epaxos members replace VA
    """
    _change(ChangeRequest(add=(successor or name,), remove=(name,)), **options)


@click.command()
@click.argument("name", type=OpenChoice(PROTOCOLS, spec_of))
@click.option(
    "--commit-quorum",
    type=int,
    metavar="N",
    help="For paxos: commit with N voters instead of a majority. Then only N-1 may be down.",
)
@dry_run_option
@_options
def protocol(name: str, commit_quorum: int | None, **options: Any) -> None:
    """Switch a running cluster to another protocol.

    Data, sessions, locks and connections stay. Commands wait for a few round trips.

    Example: epaxos protocol raft
    """
    _change(ChangeRequest(protocol=name, quorum=commit_quorum), **options)


COMMANDS = (members, protocol)
