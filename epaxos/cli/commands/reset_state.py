"""The options and help of `epaxos reset-state`."""

from pathlib import Path

import click

from epaxos.cli.options import json_option
from epaxos.runtime.terminal.console import Console


@click.command("reset-state")
@click.argument("path", type=click.Path(file_okay=False, exists=True, path_type=Path), metavar="DIR")
@click.option("--force", is_flag=True, help="Also if no divergence is recorded. At least one peer must keep its state.")
@click.option("--undo", is_flag=True, help="Take the discarded state back, unless it had diverged or was replaced.")
@json_option
def reset_state(path: Path, force: bool, undo: bool, as_json: bool) -> None:
    """Discard the state of a stopped replica that has diverged. Its votes and its log stay.

    At its next start the replica fetches a snapshot from a peer, and serves no client until then. If no peer has
    kept its state, stop the replica that ran last and run this with --undo.

    Example: epaxos reset-state ./ca
    """
    from epaxos.cli import reset_state as module

    if undo and force:
        raise click.UsageError("--undo takes no --force: only a sound state can be taken back")
    if undo:
        module.undo(path, Console(as_json))
    else:
        module.run(path, force=force, console=Console(as_json))


COMMANDS = (reset_state,)
