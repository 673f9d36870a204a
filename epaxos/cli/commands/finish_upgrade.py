"""The options and help of `epaxos finish-upgrade`."""

from collections.abc import Sequence

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.console import Console


@click.command()
@click.option("--without", multiple=True, metavar="NAME", help="Do not wait for this member, which is down.")
@client_options
@json_option
def finish_upgrade(without: Sequence[str], config_path: str, overrides: Sequence[str], as_json: bool) -> None:
    """Enable the features of a new release, once a rolling upgrade has reached every replica.

    It raises the cluster version, which `epaxos status` shows. After that no replica can be downgraded, so take a
    backup first. A member named by --without is refused until it runs the new release. The others must be a majority.

    Example: epaxos finish-upgrade --config cluster.toml
    """
    import trio

    from epaxos.cli import upgrade

    trio.run(upgrade.finish, config_with(None, config_path, overrides, by_name=True), without, Console(as_json))


COMMANDS = (finish_upgrade,)
