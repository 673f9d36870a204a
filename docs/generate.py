"""The pages that are generated from the code: the reference, and the pictures of scenarios."""

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import click

from epaxos.cli.app import SECTIONS, cli
from epaxos.cli.commands.do import STRING_COMMANDS
from epaxos.node.config.key_help import KeyDoc, key_docs
from epaxos.protocols.registry import PROTOCOLS, all_messages
from epaxos.runtime.terminal.console import Commands

# ---------------------------------------------------------------------------------------------------------- the pages

_GENERATED: Final = "<!-- Written by `make docs`. Edit the code instead. -->\n"
_LONG_WORDS: Final = 8
_ROOT: Final = Path(__file__).resolve().parents[1]
_PICTURES: Final = "docs/explanation/pictures.md"
_PICTURE: Final = re.compile(
    r"(?P<mark><!-- picture (?P<diagram>\w+) (?P<scenario>\S+) -->\n).*?<!-- end -->", re.DOTALL
)


def config_page() -> str:
    """`docs/reference/config.md`."""
    lines = [
        "# cluster.toml\n",
        _GENERATED,
        "One file describes the cluster, and is the same on every host. The command line can override any key, as in",
        "`--set replica.CA.client=127.0.0.1:6379`. `epaxos config check FILE` finds unknown keys and wrong values.",
        "`epaxos config explain limits.window` also says what happens at both ends of a range.\n",
    ]
    groups: dict[str, list[KeyDoc]] = {}
    for doc in key_docs():
        if not doc.advanced:
            table = doc.key.rpartition(".")[0]
            groups.setdefault(_TABLES.get(table, table.capitalize()), []).append(doc)
    for heading, docs in groups.items():
        lines += [f"## {heading}\n", *map(_key, docs)]
    advanced = ", ".join(f"`{doc.key}` ({doc.default})" for doc in key_docs() if doc.advanced)
    lines += ["## Advanced limits\n", "These only tune a mechanism, and their defaults suit nearly every cluster:"]
    return "\n".join([*lines, f"{advanced}.\n"])


_TABLES: Final = {
    "": "The cluster",
    "replica": "Replicas",
    "tls": "TLS",
    **dict.fromkeys(("user", "login"), "Users"),
    **dict.fromkeys(("leader", "raft"), "The leader"),
    "observe": "Monitoring",
}
"""A table of `cluster.toml` -> the heading of its keys, if that is not its name."""


def _key(doc: KeyDoc) -> str:
    """Return the section of one key."""
    default = {"": " Required.", "none": ""}.get(doc.default, f" Default: {doc.default}.")
    return f"### `{doc.key}`\n\n{doc.about[0].upper()}{doc.about[1:]}.\n\nAllowed: {_allowed(doc)}.{default}\n"


def _allowed(doc: KeyDoc) -> str:
    """Return what a key allows. A long text that several keys share stands only at the first of them."""
    first = next(each for each in key_docs() if each.allowed == doc.allowed and not each.advanced)
    if first.key == doc.key or len(doc.allowed.split()) < _LONG_WORDS:
        return doc.allowed
    return f"as for [`{first.key}`](#{first.key.replace('.', '')})"


def cli_page() -> str:
    """`docs/reference/cli.md`."""
    lines = [
        "# The command line\n",
        _GENERATED,
        "`--help` of each command has its options, their defaults and an example.\n",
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
    top = {path[1]: each for path, each in commands(cli, ("epaxos",)) if len(path) == 2}
    for heading, names in SECTIONS.items():
        lines += [f"## {heading}\n", *(_command(("epaxos", name), top[name]) for name in names.split()), ""]
        if "do" in names.split():
            shortcuts = ", ".join(f"`epaxos {each.name}`" for each in STRING_COMMANDS)
            lines.append(f"All shortcuts for strings: {shortcuts}.\n")
    listed = set(_listed(cli, ("epaxos",)))
    unlisted = [path for path, each in commands(cli, ("epaxos",)) if path not in listed and each not in STRING_COMMANDS]
    names = ", ".join(f"`{' '.join(path)}`" for path in unlisted)
    return "\n".join([*lines, "## Tools for maintainers\n", f"`--help` does not list these commands: {names}.\n"])


def _listed(command: click.Command, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the words of a command, and of those below it that the help lists."""
    yield path
    if isinstance(command, Commands):
        for names in command.sections().values():
            for name in names:
                if below := command.get_command(click.Context(command), name):
                    yield from _listed(below, (*path, name))


def commands(command: click.Command, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield (words, command) of a command and of all below it."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from commands(below, (*path, name))


def _command(path: tuple[str, ...], command: click.Command) -> str:
    """Return the line of one command, with the names of those that its help lists."""
    below = ", ".join(f"`{words[-1]}`" for words in _listed(command, path) if words != path)
    return f"- `{' '.join(path)}`: {command.get_short_help_str(sys.maxsize)}{f' It has {below}.' * bool(below)}"


def examples(command: click.Command) -> list[str]:
    """Return the example lines of a command's help."""
    found = re.findall(r"Examples?:\s+(.+?)(?:\n\n|\Z)", inspect.cleandoc(command.help or ""), re.DOTALL)
    return [line.strip() for text in found for line in text.splitlines()]


def messages_page() -> str:
    """`docs/reference/messages.md`."""
    from epaxos.messages import FIRST_HINT, WIRE_VERSION

    lines = [
        "# Messages between replicas\n",
        _GENERATED,
        f"Wire version {WIRE_VERSION}. A message is one CBOR array, `[code, field, …]`, followed by the raw bytes of",
        f"its batch when it carries one. Codes from {FIRST_HINT} on are hints, which a replica may ignore. An unknown",
        "lower code is an error. 13 to 15 are reserved. Fields that this release does not use have their neutral",
        "value.\n",
        "Each class has its fields with their bounds, and a docstring that names its sender and its receiver.",
        "[tests/compat/golden](../../tests/compat/golden/) pins the bytes.\n",
        "| declared in | messages, with their codes |",
        "|---|---|",
    ]
    files: dict[str, list[str]] = {}
    for code, cls in all_messages().items():
        files.setdefault(f"{cls.__module__.replace('.', '/')}.py", []).append(f"{cls.__name__} ({code})")
    lines += [
        f"| [{file.removeprefix('epaxos/')}](../../{file}) | {', '.join(names)} |"
        for file, names in files.items()
        if file.startswith("epaxos/")  # not those of a protocol that another package brings
    ]
    return "\n".join([*lines, ""])


def redis_page() -> str:
    """`docs/reference/redis.md`."""
    from epaxos.kv.parse.command_table import TABLE

    lines = [
        "# Commands for Redis clients\n",
        _GENERATED,
        "Replies are those of Redis, in RESP2, RESP3 and inline, with [some differences](redis-differences.md).",
        "`COMMAND DOCS` says what each command does. The lists below say what it touches. A command that touches keys",
        "is replicated, and the client's replica answers the others locally. A watch is replicated state, so its",
        "beginning and its end write the watched key.\n",
    ]
    groups: dict[str, dict[str, list[str]]] = {}
    for spec in TABLE.values():
        below = f" ({', '.join(each.name.upper() for each in spec.subcommands)})" * bool(spec.subcommands)
        groups.setdefault(spec.group, {}).setdefault(spec.footprint, []).append(f"`{spec.name.upper()}`{below}")
    for group, footprints in groups.items():
        title = "Pub/sub" if group == "pubsub" else group.capitalize().replace("-", " ")
        lines += [f"## {title}\n", *(f"- {touches}: {', '.join(names)}" for touches, names in footprints.items()), ""]
    return "\n".join(lines)


def scenarios_page() -> str:
    """`tests/search/scenarios/commands.md`."""
    from epaxos.testing.scenarios.commands import ACTION, CLUSTER, VERBS

    lines = [
        "# Commands of scenario files\n",
        _GENERATED,
        "SITE is a letter in lane order, SITES are letters with commas or `*`, FROM->TO likewise. TIME is a number",
        "with `us`, `ms` or `s`. MESSAGE is the name of a [message](../../../docs/reference/messages.md) or `*`; each",
        "WORD after it must appear in the message as `flights` shows it. [writing.md](writing.md) has an example.\n",
        "| command | does |",
        "|---|---|",
    ]
    usages = (CLUSTER, *(verb.usage for verb in VERBS.values()), ACTION)
    lines += [f"| `{each.words}` | {each.about} |" for each in usages]
    actions = (
        f"{name}: {' '.join(f'`{verb}`' for verb in spec.view().actions) or 'none'}" for name, spec in PROTOCOLS.items()
    )
    return "\n".join([*lines, "", f"Actions, by protocol: {'; '.join(actions)}.", ""])


def pictures_page() -> str:
    """`docs/explanation/pictures.md`. Its prose stays, and each picture is drawn again from its scenario."""
    from epaxos.testing.scenarios import pictures

    def drawn(found: re.Match[str]) -> str:
        path = _ROOT / "tests" / "search" / "scenarios" / f"{found['scenario']}.txt"
        diagram = getattr(pictures.draw(path.read_text(encoding="utf-8"), str(path)), found["diagram"])
        return f"{found['mark']}{pictures.fenced(diagram)}\n<!-- end -->"

    return _PICTURE.sub(drawn, (_ROOT / _PICTURES).read_text(encoding="utf-8"))


PAGES: Final[dict[str, Callable[[], str]]] = {
    "docs/reference/config.md": config_page,
    "docs/reference/cli.md": cli_page,
    "docs/reference/messages.md": messages_page,
    "docs/reference/redis.md": redis_page,
    "tests/search/scenarios/commands.md": scenarios_page,
    _PICTURES: pictures_page,
}
"""Path in the checkout -> its text."""


def main() -> None:
    """Write the pages into the checkout: `python -m docs.generate`."""
    for name, page in PAGES.items():
        (_ROOT / name).write_text(page(), encoding="utf-8")
        click.echo(f"wrote {_ROOT / name}")


if __name__ == "__main__":
    main()
