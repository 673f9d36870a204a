"""The command `epaxos`. A command imports its modules only when it runs, so that `--help` answers at once."""

import importlib
import pkgutil
import platform
from collections.abc import Mapping, Sequence
from typing import Final

import click

from epaxos._version import VERSION
from epaxos.cli import commands
from epaxos.runtime.terminal.console import Commands, run_line

SECTIONS: Final = {
    "Run a cluster": "demo config certs replica run",
    "Use its keys": "get set del do watch lock",
    "Monitor it": "status health top",
    "Change it": "members protocol local-reads finish-upgrade",
    "Back up and repair": "backup restore recover scrub inspect reset-state",
    "Move from and to Redis": "import export",
    "Plan and measure": "plan topology bench",
}
"""The headings of `epaxos --help`. It leaves out the tools for maintainers, and the shortcuts that `do` covers."""

_MORE: Final = "docs/reference/cli.md also has the tools for maintainers, such as the simulator `epaxos sim`."


def _print_version(context: click.Context, option: click.Parameter, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        click.echo(_version())
        context.exit()


def _version() -> str:
    """Return the release, the Python version, and whether compiled modules are in use."""
    for module in ("epaxos.node.replica", "epaxos.kv.server.gateway"):
        importlib.import_module(module)  # importing chooses between compiled modules and their fallbacks
    from epaxos.runtime.accel import in_use, summary

    text = f"epaxos {VERSION}, Python {platform.python_version()}, {summary()}"
    pure = sorted({name.split(".")[0] for name, kind in in_use().items() if kind == "pure"})
    return f"{text} (pure: {', '.join(pure)})" if summary() == "mixed" else text


@click.group(cls=Commands, sections=SECTIONS, epilog=_MORE, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Print the version."
)
def cli() -> None:
    """A replication engine for Python programs that run in several regions.

    Exit codes: 0 done, 1 failed (certainly not applied), 2 usage or configuration, 3 outcome unknown, 130 interrupted.

    Example: epaxos demo --seconds 10
    """


class _Package(Commands):
    """A group with the commands of a package, which is imported when they are needed."""

    def _group(self) -> Commands:
        group: Commands = getattr(importlib.import_module(f"epaxos.{self.name}.__main__"), str(self.name))
        return group

    def sections(self) -> Mapping[str, Sequence[str]]:
        return self._group().sections()

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self._group().format_commands(ctx, formatter)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return self._group().list_commands(ctx)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return self._group().get_command(ctx, cmd_name)


for _name, _about, _example in (
    ("bench", "Benchmark clusters, as real processes on this machine or in virtual time.", "compare --backend virtual"),
    ("topology", "Show latency matrices and their bounds, and emulate regions.", "bounds gryff5"),
):
    cli.add_command(_Package(_name, help=f"{_about}\n\nExample: epaxos {_name} {_example}"))


for _module in pkgutil.iter_modules(commands.__path__):
    for _command in importlib.import_module(f"{commands.__name__}.{_module.name}").COMMANDS:
        cli.add_command(_command)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return the exit code."""
    return run_line(cli, "epaxos", arguments)
