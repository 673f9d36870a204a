"""Options that several commands have."""

import json
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final

import click
from click.core import ParameterSource

from epaxos.node.config import Config
from epaxos.node.config.endpoints import of_endpoints

ENDPOINTS: Final = "EPAXOS_ENDPOINTS"


def config_with(
    at: str | None, path: str, overrides: Sequence[str], *, by_name: bool = False, wait_s: float | None = None
) -> Config:
    """Return the configuration of a command that connects: that of its file, or of its endpoints.

    It has the replica of `--at`: the cluster is asked for one that the file lacks. A command that asks the replicas
    `by_name` gets the names after its endpoints, for which it waits up to `wait_s`.
    """
    import trio

    from epaxos.cli.members import discover, locate

    context = click.get_current_context()
    endpoints = context.meta.get("endpoints")
    if context.get_parameter_source("config_path") is not ParameterSource.COMMANDLINE:
        endpoints = endpoints or os.environ.get(ENDPOINTS)
    elif endpoints:
        raise click.UsageError("choose one of --config and --endpoint")
    config = of_endpoints(endpoints, overrides) if endpoints else Config.load(path, overrides)
    if endpoints and (by_name or at is not None):
        config = trio.run(discover, config, wait_s or 0)
    return config if at is None or at in config.names else trio.run(locate, config, at)


def source_of(path: str) -> Path | BinaryIO:
    """Return the path of a backup, or standard input for `-`."""
    if path == "-" and (sys.stdin is None or sys.stdin.isatty()):
        raise click.UsageError(
            "standard input is closed or a terminal: pipe a backup into the command, or name its file"
        )
    return sys.stdin.buffer if path == "-" else Path(path)


def refuse_group_options(context: click.Context) -> None:
    """Raise UsageError if options stand before the subcommand of a group, where they would be ignored."""
    if ParameterSource.COMMANDLINE in (context.get_parameter_source(str(each.name)) for each in context.command.params):
        raise click.UsageError(f"options go after `{context.invoked_subcommand}`")


def _remember_endpoints(context: click.Context, option: click.Parameter, endpoints: tuple[str, ...]) -> None:
    if "" in endpoints:
        raise click.BadParameter("it is empty")  # an unset shell variable must not select the cluster of the file
    context.meta["endpoints"] = ",".join(endpoints)


def _remember_user(context: click.Context, option: click.Parameter, name: str | None) -> None:
    context.meta["login"] = () if name is None else (f"login.user={json.dumps(name)}",)


def _with_user(context: click.Context, option: click.Parameter, overrides: tuple[str, ...]) -> tuple[str, ...]:
    return (*overrides, *context.meta.get("login", ()))


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON to stdout, and messages to stderr.")
dry_run_option = click.option(
    "--dry-run",
    is_flag=True,
    help="Change nothing. Exit with 0 if the change would be made now, and otherwise with the cause.",
)
config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False),
    default="cluster.toml",
    show_default=True,
    help="The cluster's configuration file.",
)
set_option = click.option(
    "--set",
    "overrides",
    multiple=True,
    metavar="KEY=VALUE",
    callback=_with_user,
    help="Override a setting, such as limits.window=512.",
)
_user_option = click.option(
    "--user",
    metavar="NAME",
    is_eager=True,
    expose_value=False,
    callback=_remember_user,
    help="Log in as this user (default: EPAXOS_USER). The password is EPAXOS_PASSWORD, or the user's in the file.",
)
"""It reaches a command as one of the overrides of `set_option`."""
_endpoint_option = click.option(
    "--endpoint",
    multiple=True,
    metavar="HOST:PORT|URL",
    expose_value=False,
    callback=_remember_endpoints,
    help=f"Find the cluster at this address, without a file (default: {ENDPOINTS}, unless --config is given).",
)


def client_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options of a command that connects, which `config_with` reads."""
    return config_option(_endpoint_option(set_option(_user_option(command))))
