"""The options and help of `epaxos backup`, `epaxos restore` and `epaxos recover`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from epaxos.cli.options import client_options, config_option, config_with, json_option, set_option
from epaxos.config import Config
from epaxos.terminal.console import Console

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.argument("path", type=_FILE, metavar="FILE")
@click.option("--at", metavar="NAME", help="Copy from this replica, best a near one. Default: the first that is ready.")
@client_options
@json_option
def backup(path: Path, at: str | None, config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Write a backup of a running cluster. It has every write that was acknowledged before the command began.

    The cluster serves meanwhile. FILE appears, or replaces an older backup, only when it is complete and verified.

    Example: epaxos backup shop.backup --at CA
    """
    from epaxos.cli import backup as module

    module.take(config_with(at, config_path, overrides), path, at, Console(as_json))


@click.command()
@click.argument("path", type=_FILE, metavar="FILE")
@click.option("--as", "name", metavar="NAME", help="The replica that will run here. Default: the first in the file.")
@click.option(
    "--data", required=True, type=click.Path(file_okay=False), metavar="DIR", help="A new or empty directory."
)
@click.option("--skip", multiple=True, metavar="ID", help="Omit the command that a state machine's error names.")
@click.option("--force", is_flag=True, help="Skip a command although a replica has applied it.")
@click.option(
    "--token-base",
    type=int,
    metavar="N",
    help="Fencing tokens continue above N, which must exceed all earlier ones. Default: the time in microseconds.",
)
@config_option
@set_option
@json_option
def restore(path: Path, config_path: str, overrides: Sequence[str], as_json: bool, **chosen: Any) -> None:
    """Begin a new cluster from a backup, and print its configuration file. Run it on one host only.

    Switch off all old replicas first. Then start all replicas with the printed file: one on DIR, the others on empty
    directories. They serve once all have joined. --config gives their names and addresses, and the old secret.

    Example: epaxos restore shop.backup --as CA --data new-ca >restored.toml
    """
    from epaxos.cli import backup as module

    console = Console(as_json)
    module.restore(path, config_path, Config.load(config_path, overrides), console, **chosen)
    if lacking := {each.partition("=")[0].strip() for each in overrides} - {"cluster", "cluster_id", "protocol"}:
        console.warn(f"--set is not copied into the printed file: set {', '.join(sorted(lacking))} there")


@click.command()
@click.argument("directories", nargs=-1, required=True, type=click.Path(file_okay=False, exists=True), metavar="DIR...")
@click.option("--out", type=_FILE, default="recovered.backup", show_default=True, help="The backup to write.")
@click.option("--yes", is_flag=True, help="Confirm that all replicas of the cluster are off, and stay off.")
@json_option
def recover(directories: Sequence[str], out: Path, yes: bool, as_json: bool) -> None:
    """Write a backup from the data directories of stopped replicas, when the majority is lost.

    Name every directory that is left; none is changed. The report says whether acknowledged writes may be missing or
    reordered. Continue with `epaxos restore`.

    Example: epaxos recover ca va --yes
    """
    from epaxos.cli import backup as module

    module.recover(directories, out, Console(as_json), is_confirmed=yes)


COMMANDS = (backup, restore, recover)
