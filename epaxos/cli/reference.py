"""The reference pages, generated from the code."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import click

from epaxos.cli.app import SECTIONS, cli
from epaxos.cli.commands.do import STRING_COMMANDS
from epaxos.cli.options import client_options, json_option
from epaxos.config.keys import KeyDoc, key_docs
from epaxos.protocols.registry import PROTOCOLS, all_messages
from epaxos.terminal.console import Commands

# ---------------------------------------------------------------------------------------------------------- the pages

_GENERATED: Final = "<!-- Written by `make docs` from the code; a test holds it to that. Edit the code instead. -->\n"


def config_page() -> str:
    """`docs/reference/config.md`."""
    lines = [
        "# cluster.toml\n",
        _GENERATED,
        "One file describes the cluster, and is the same on every machine. Each replica is started with its name. The",
        "command line can override any key: `--set limits.window=512`, `--set replica.CA.client=127.0.0.1:6379`.",
        "`epaxos config check FILE` validates a file.\n",
        "An unknown key and a value out of range are errors, with the line and what is allowed.\n",
    ]
    groups: dict[str, list[KeyDoc]] = {}
    for doc in sorted(key_docs(), key=lambda doc: doc.advanced):
        table = doc.key.rpartition(".")[0]
        groups.setdefault(_ADVANCED if doc.advanced else _TABLES.get(table, table.capitalize()), []).append(doc)
    for heading, docs in groups.items():
        lines += [f"## {heading}\n", *(line for doc in docs for line in _key(doc))]
    return "\n".join(lines)


_TABLES: Final = {
    "": "The cluster",
    "replica": "Replicas",
    "tls": "TLS",
    **dict.fromkeys(("user", "login"), "Users"),
    **dict.fromkeys(("leader", "raft"), "The leader"),
    "observe": "Monitoring",
}
"""A table of `cluster.toml` -> the heading of its keys, if that is not its name."""

_ADVANCED: Final = "Advanced limits\n\nThese only tune a mechanism. Their defaults suit nearly every cluster."


def _key(doc: KeyDoc) -> Iterator[str]:
    """Yield the section of one key."""
    yield f"### `{doc.key}`\n"
    yield f"{doc.about[0].upper()}{doc.about[1:]}.\n"
    yield f"- allowed: {doc.allowed}"
    yield f"- default: {doc.default or 'none; it must be given'}"
    if doc.too_small:
        yield from (f"- too small: {doc.too_small}", f"- too large: {doc.too_large}")
    yield ""


def cli_page() -> str:
    """`docs/reference/cli.md`."""
    lines = [
        "# The command line\n",
        _GENERATED,
        "| exit code | means |",
        "|---|---|",
        "| 0 | done; for `replica`: stopped because it was asked to |",
        "| 1 | failed: certainly not applied |",
        "| 2 | the command line or the configuration is wrong |",
        "| 3 | the outcome is unknown: it may or may not have been applied |",
        "| 130 | interrupted |\n",
        "With `--json` stdout carries JSON only, and messages go to stderr. A failure prints an object with",
        "`error`, `kind` and `exit`.\n",
    ]
    lines += ["Many commands share these options:\n", _OPTIONS_HEAD, *map(_option, _options(_shared)), ""]
    below = [(path, each) for path, each in commands(cli, ("epaxos",)) if path[1:] and each not in STRING_COMMANDS]
    listed = set(_listed(cli, ("epaxos",)))
    for heading, names in SECTIONS.items():
        lines.append(f"## {heading}\n")
        for name in names.split():
            lines += (
                line for path, each in below if path[1] == name and path in listed for line in _command(path, each)
            )
            lines += _string_commands() if name == "do" else ()
    lines += ["## Tools for maintainers\n", "`--help` does not list these commands. Each has its own `--help`.\n"]
    lines += (line for path, each in below if path not in listed for line in _command(path, each))
    return "\n".join(lines)


def _listed(command: click.Command, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the words of a command, and of those below it that the help lists."""
    yield path
    if isinstance(command, Commands):
        for names in command.sections().values():
            for name in names:
                if below := command.get_command(click.Context(command), name):
                    yield from _listed(below, (*path, name))


def _string_commands() -> Iterator[str]:
    """Yield one table for the commands on strings, which differ only in their arguments."""
    yield "### Commands on strings\n"
    yield "They take the options of [`epaxos do`](#epaxos-do). Only those that read take `--from`.\n"
    yield "| command | does | example |\n|---|---|---|"
    for command in STRING_COMMANDS:
        usage = str(command.params[0].metavar).replace("|", "\\|")
        about = str(command.help).partition("\n")[0]
        yield f"| `epaxos {command.name} {usage}` | {about} | `{examples(command)[0]}` |"
    yield ""


_OPTIONS_HEAD: Final = "| option | default | |\n|---|---|---|"


@click.command()
@client_options
@json_option
def _shared() -> None:
    """Hold the options that the page explains once."""


def _options(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def commands(command: click.Command, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield (words, command) of a command and of all below it."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from commands(below, (*path, name))


def _command(path: tuple[str, ...], command: click.Command) -> Iterator[str]:
    """Yield one command in Markdown. The layout of click differs from release to release."""
    options = _options(command)
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    usage = [
        *path,
        *(["[OPTIONS]"] if options else []),
        *(each.metavar or str(each.name).upper() for each in arguments),
    ]
    yield f"### {' '.join(path)}\n"
    yield f"`{' '.join(usage)}{' COMMAND' if isinstance(command, click.Group) else ''}`\n"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if about := " ".join(re.split("Examples?:", paragraph.replace("\b", ""))[0].split()):
            yield f"{about}\n"
    yield from (f"Example: `{line}`\n" for line in examples(command))
    shared = [each for each in options if _option(each) in map(_option, _options(_shared))]
    if own := [each for each in options if each not in shared]:
        yield from (_OPTIONS_HEAD, *map(_option, own), "")
    if shared:
        yield f"Shared options: {', '.join(f'`{each.opts[0]}`' for each in shared)}.\n"


def examples(command: click.Command) -> list[str]:
    """Return the example lines of a command's help."""
    found = re.findall(r"Examples?:\s+(.+?)(?:\n\n|\Z)", inspect.cleandoc(command.help or ""), re.DOTALL)
    return [line.strip() for text in found for line in text.splitlines()]


def _option(option: click.Option) -> str:
    """Return one row of the table of options."""
    value = "" if option.is_flag else f" {option.metavar or option.type.name.upper()}"
    about = [option.help or ""]
    if isinstance(option.type, click.Choice):
        value = f" {option.metavar or 'NAME'}"
        about.append(f"One of {', '.join(f'`{choice}`' for choice in option.type.choices)}.")
    if option.multiple:
        about.append("May be given again.")
    names = ", ".join([*option.opts, *option.secondary_opts])
    return f"| `{names}{value}` | {_default(option)} | {' '.join(about)} |"


def _default(option: click.Option) -> str:
    """Return the default of an option as it would be typed, or nothing if the help shows none."""
    if isinstance(option.show_default, str):  # a text for a default that is found when the command runs
        return option.show_default
    if not option.show_default or option.default is None:
        return ""
    if option.secondary_opts:
        return f"`{(option.opts if option.default else option.secondary_opts)[0]}`"
    values = option.default if isinstance(option.default, tuple) else (option.default,)
    return ", ".join(f"`{value}`" for value in values)


def messages_page() -> str:
    """`docs/reference/messages.md`."""
    from epaxos.messages import FIRST_HINT, WIRE_VERSION, kinds

    lines = [
        "# Messages between replicas\n",
        _GENERATED,
        f"Wire version {WIRE_VERSION}. A message is one CBOR array, `[code, field, …]`, followed by the raw bytes of",
        f"its batch when it carries one. Codes from {FIRST_HINT} on are hints, which a replica may ignore. An unknown",
        "lower code is an error. 13 to 15 are reserved. Fields that this release does not use have their neutral",
        "value.\n",
    ]
    for code, cls in all_messages().items():
        lines += [
            f"## {code} {cls.__name__}\n",
            f"{' '.join((cls.__doc__ or '').split())}\n",
            "| field | kind | bounds |",
            "|---|---|---|",
        ]
        lines += [f"| {name} | {kind.name} | {kind.bounds or '-'} |" for name, kind in kinds(cls)]
        lines.append("")
    return "\n".join(lines)


def redis_page() -> str:
    """`docs/reference/redis.md`."""
    from epaxos.kv.parse.table import TABLE, Spec

    lines = [
        "# Commands for Redis clients\n",
        _GENERATED,
        "Types of reply, error texts and argument checks are those of Redis, in RESP2, RESP3 and inline;",
        "[redis-differences.md](redis-differences.md) lists what differs. Commands that touch keys are replicated, and",
        "take effect in one order for each key at all replicas. The client's replica answers the others locally. A",
        "watched key is written when the watch begins and when it ends: the watch is replicated state.\n",
    ]
    groups: dict[str, list[Spec]] = {}
    for spec in TABLE.values():
        groups.setdefault(spec.group, []).append(spec)
    for group, specs in groups.items():
        title = "Pub/sub" if group == "pubsub" else group.capitalize().replace("-", " ")
        lines += [f"## {title}\n", "| command | arity | touches | does |", "|---|---|---|---|"]
        for spec in specs:
            usage = str(spec.arity) if spec.arity > 0 else f"{-spec.arity} or more"
            lines.append(f"| `{spec.name.upper()}` | {usage} | {spec.footprint} | {spec.summary} |")
        lines.append("")
    return "\n".join(lines)


def scenarios_page() -> str:
    """`docs/reference/scenarios.md`."""
    from epaxos.testing.scenarios.commands import ACTION, CLUSTER, VERBS

    lines = [
        "# Commands of scenario files\n",
        _GENERATED,
        "SITE is a letter in lane order, SITES are letters with commas or `*`, FROM->TO likewise. TIME is a number",
        "with `us`, `ms` or `s`. MESSAGE is the name of a [message](messages.md) or `*`; each WORD after it must",
        "appear in the message as `flights` shows it. How to write a file is in",
        "[write a scenario](../how-to/write-a-scenario.md).\n",
        "| command | does |",
        "|---|---|",
    ]
    usages = (CLUSTER, *(verb.usage for verb in VERBS.values()), ACTION)
    lines += [f"| `{each.words}` | {each.about} |" for each in usages]
    actions = (
        f"{name}: {' '.join(f'`{verb}`' for verb in spec.view().actions) or 'none'}" for name, spec in PROTOCOLS.items()
    )
    return "\n".join([*lines, "", f"Actions, by protocol: {'; '.join(actions)}.", ""])


PAGES: Final[dict[str, Callable[[], str]]] = {
    "config.md": config_page,
    "cli.md": cli_page,
    "messages.md": messages_page,
    "redis.md": redis_page,
    "scenarios.md": scenarios_page,
}
"""File name in `docs/reference/` -> its text."""


def main() -> None:
    """Write the pages into `docs/reference/` of the checkout: `python -m epaxos.cli.reference`."""
    folder = Path(__file__).resolve().parents[2] / "docs" / "reference"
    for name, page in PAGES.items():
        (folder / name).write_text(page(), encoding="utf-8")
        click.echo(f"wrote {folder / name}")


if __name__ == "__main__":
    main()
