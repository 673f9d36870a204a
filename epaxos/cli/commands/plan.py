"""The options and help of `epaxos plan`."""

from typing import Any

import click

from epaxos.cli.options import json_option
from epaxos.protocols.registry import BASELINES
from epaxos.runtime.terminal.amount import PERCENT
from epaxos.runtime.terminal.console import EXIT_DONE, Console


@click.command()
@click.argument("name", metavar="[MATRIX]", required=False)
@click.option("--matrix", help="A latency matrix by name or path, in place of the argument (default: gryff5).")
@click.option("--sites", default="", metavar="A,B,…", help="Only these sites of the matrix, in this order.")
@click.option("--clients", default="", metavar="SITE[=WEIGHT],…", help="The sites of clients (default: every site).")
@click.option(
    "--replicas",
    "sizes",
    default="",
    metavar="N,…",
    help="Numbers of voters (default: 3, 5, 7, 9 and 13, as far as there are sites).",
)
@click.option(
    "--conflicts",
    "--conflict",
    "conflict_percent",
    default=2.0,
    show_default=True,
    type=PERCENT,
    help="Percent of the commands that conflict.",
)
@click.option(
    "--protocols",
    default=",".join(BASELINES),
    show_default=True,
    help="Protocols, with commas, or all. Those with a leader are alike, but for the flexible quorums of paxos.",
)
@click.option(
    "--local-reads",
    "holders",
    is_flag=False,
    flag_value="all",
    metavar="[SITE,…]",
    help="Plan for keys that every voter, or those at these sites, read locally, with as many reads as writes.",
)
@json_option
def plan(name: str | None, matrix: str | None, clients: str, sizes: str, as_json: bool, **chosen: Any) -> int:
    """Compute the latency of each protocol, number of replicas and placement, and recommend one.

    The replicas of a row are voters: 2f + 1 of them survive f failures. Other sites with clients get read replicas.
    The last line is the command that measures the advice.

    Example: epaxos plan gryff5 --clients CA=3,JP --replicas 3,5
    """
    from epaxos.cli import plan as module

    if name and matrix:
        raise click.UsageError("name the matrix once: as the argument, or with --matrix")
    module.run(name or matrix or "gryff5", clients, sizes, console=Console(as_json), **chosen)
    return EXIT_DONE


COMMANDS = (plan,)
