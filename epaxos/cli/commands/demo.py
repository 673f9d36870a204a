"""The options and help of `epaxos demo`."""

import click

from epaxos.cli.options import json_option
from epaxos.protocols.registry import DEFAULT_PROTOCOL, PROTOCOLS, spec_of
from epaxos.runtime import system
from epaxos.runtime.terminal.amount import PERCENT, POSITIVE
from epaxos.runtime.terminal.console import Console
from epaxos.runtime.terminal.open_choice import OpenChoice


@click.command()
@click.option("--matrix", default="gryff5", show_default=True, help="Round trips: a built-in matrix, or a file.")
@click.option("--sites", default="", metavar="A,B,…", help="Only these sites of the matrix, in this order.")
@click.option(
    "--protocol", type=OpenChoice(PROTOCOLS, spec_of), default=DEFAULT_PROTOCOL, show_default=True, help="The protocol."
)
@click.option("--seconds", type=POSITIVE, default=48.0, show_default=True, help="How long to measure.")
@click.option(
    "--clients", type=click.IntRange(min=1), default=10, show_default=True, help="Open-loop clients at each site."
)
@click.option("--rate", type=POSITIVE, default=2.5, show_default=True, help="Commands a second of each client.")
@click.option(
    "--conflicts",
    "--conflict",
    type=PERCENT,
    default=2.0,
    show_default=True,
    help="Percent of the commands on one hot key.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="The seed of the load.")
@click.option("--leader", metavar="SITE", help="The site of the leader, for a protocol that has one.")
@click.option("--check", is_flag=True, help="Exit 1 if a site misses its bound, or a link differs from the matrix.")
@json_option
def demo(
    matrix: str,
    sites: str,
    protocol: str,
    seconds: float,
    clients: int,
    rate: float,
    conflicts: float,
    seed: int,
    leader: str | None,
    check: bool,
    as_json: bool,
) -> int:
    """Run a cluster of real processes on this machine, with emulated wide-area links, and print its latencies.

    A busy machine slows the links and the replicas. The demo then warns, and still prints its table.

    Example: epaxos demo --matrix gryff5 --seconds 10 --conflicts 10
    """
    system.demand("`epaxos demo`", or_macos=True)
    from epaxos.cli import demo as module
    from epaxos.topology.options import site_names

    options = module.DemoOptions(
        matrix=matrix,
        sites=site_names(sites),
        protocol=protocol,
        seconds=seconds,
        clients=clients,
        rate_per_s=rate,
        hot_share=conflicts / 100,
        seed=seed,
        leader=leader,
        check=check,
    )
    return module.main(options, Console(as_json))


COMMANDS = (demo,)
