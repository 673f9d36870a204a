"""A command-line client: `do`, which sends any command, and one command for each frequent one on strings."""

from collections.abc import Callable
from difflib import get_close_matches
from itertools import takewhile
from pathlib import Path
from typing import Final

import click

from epaxos.cli.options import client_options, config_with, json_option
from epaxos.runtime.terminal.amount import NOT_NEGATIVE
from epaxos.runtime.terminal.console import Console

_ON_STRINGS: Final = (
    ("get", "KEY", "Print the value of a key.", "epaxos get greeting --at CA"),
    ("set", "KEY VALUE [NX|XX] [GET]", "Set the value of a key.", "epaxos set greeting hello"),
    ("del", "KEY...", "Delete keys. Prints how many existed.", "epaxos del greeting farewell"),
    ("exists", "KEY...", "Print how many of the keys exist.", "epaxos exists greeting"),
    ("incr", "KEY", "Add one to an integer.", "epaxos incr visits"),
    ("decr", "KEY", "Subtract one from an integer.", "epaxos decr visits"),
    ("incrby", "KEY NUMBER", "Add to an integer.", "epaxos incrby visits -3"),
    ("decrby", "KEY NUMBER", "Subtract from an integer.", "epaxos decrby visits 3"),
    ("append", "KEY VALUE", "Append to a value. Prints its new length.", "epaxos append greeting '!'"),
    ("strlen", "KEY", "Print the length of a value in bytes.", "epaxos strlen greeting"),
    ("mget", "KEY...", "Print the values of keys, read atomically.", "epaxos mget greeting visits"),
    ("mset", "KEY VALUE [KEY VALUE]...", "Set the values of keys atomically.", "epaxos mset a 1 b 2"),
)
"""(name, arguments, what it does, example) of the commands on strings."""
_ANY: Final = """Send any command of docs/reference/redis.md, with its arguments.

Put `--` before arguments that are or resemble options of `epaxos do` itself, as in `epaxos do -- SET key --json`.
For transactions, use a Redis client."""

_LIKELY_OPTIONS: Final = ("--dry-run", "--stale", "--from")
"""Options that users may expect here. As a key, `--dry-run` would let `epaxos del` delete the other keys."""


class _DashedCommand(click.Command):
    """A command whose arguments may begin with a dash, unless a key looks like a mistaken option."""

    ignore_unknown_options = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own = [name for param in self.get_params(ctx) for name in param.opts]
        dashed = [arg for arg in takewhile("--".__ne__, args) if arg.startswith("--")]
        rest = super().parse_args(ctx, args)
        for arg in dashed:
            name = arg.partition("=")[0]
            if name not in own and get_close_matches(name, [*own, *_LIKELY_OPTIONS], cutoff=0.85):
                from epaxos.cli.do import keys_of

                if arg in keys_of((*([] if self.name == "do" else [str(self.name)]), *ctx.params["arguments"])):
                    ctx.fail(f"no such option: {name}. If it is a key, put `--` before the arguments")
        return rest


def _from_option(name: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the option `--from`, if the command can read."""
    if name not in ("get", "exists", "strlen", "mget", "do"):
        return lambda command: command
    about = "Read a backup, or the data directory of a stopped replica, instead of a cluster."
    return click.option("--from", "source", type=click.Path(exists=True, path_type=Path), help=about)


def _command(name: str, usage: str, about: str, example: str, *, begin: tuple[str, ...]) -> click.Command:
    """Return a command that sends `begin` and its arguments to a replica and prints the reply."""

    @click.command(name, cls=_DashedCommand, help=f"{about}\n\nExample: {example}")
    @click.argument("arguments", nargs=-1, required=True, metavar=usage)
    @click.option("--at", metavar="NAME", help="Ask this replica. Without it, the first that is ready.")
    @click.option(
        "--timeout", type=NOT_NEGATIVE, default=15.0, show_default=True, help="Seconds to wait for the reply."
    )
    @_from_option(name)
    @client_options
    @json_option
    def command(
        arguments: tuple[str, ...],
        at: str | None,
        timeout: float,
        config_path: str,
        overrides: tuple[str, ...],
        as_json: bool,
        source: Path | None = None,
    ) -> None:
        from epaxos.cli import do as by_hand

        if source is None:
            reply = by_hand.ask(config_with(at, config_path, overrides), at, (*begin, *arguments), timeout_s=timeout)
        else:
            from epaxos.cli import backup

            reply = by_hand.as_text(backup.read(source, (*begin, *arguments), Console(as_json)))
        Console(as_json).result(reply, by_hand.shown(reply))

    return command


STRING_COMMANDS: Final = tuple(_command(*each, begin=each[:1]) for each in _ON_STRINGS)
COMMANDS: Final = (
    *STRING_COMMANDS,
    _command("do", "WORD...", _ANY, "epaxos do HSET user:1 name Ann", begin=()),
)
