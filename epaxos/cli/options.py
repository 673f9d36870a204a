"""Options that several commands have."""

from __future__ import annotations

import json
from collections.abc import Sequence

import click

from epaxos.config import Config


def config_with(at: str | None, path: str, overrides: Sequence[str]) -> Config:
    """Return a configuration that has the replica of `--at`. The cluster is asked for one that the file lacks."""
    config = Config.load(path, overrides)
    if at is None or at in config.names:
        return config
    import trio

    from epaxos.cli.members import locate

    return trio.run(locate, config, at)


def _remember_user(context: click.Context, option: click.Parameter, name: str | None) -> None:
    context.meta["login"] = () if name is None else (f"login.user={json.dumps(name)}",)


def _with_user(context: click.Context, option: click.Parameter, overrides: tuple[str, ...]) -> tuple[str, ...]:
    return (*overrides, *context.meta.get("login", ()))


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON to stdout, and messages to stderr.")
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
user_option = click.option(
    "--user",
    metavar="NAME",
    is_eager=True,
    expose_value=False,
    callback=_remember_user,
    help="Log in as this user (default: EPAXOS_USER). The password is EPAXOS_PASSWORD, or the user's in the file.",
)
"""For commands that connect. It reaches them as one of the overrides of `set_option`."""
