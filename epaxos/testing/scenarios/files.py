"""Scenario files: sequences of events, with everything that comes of each.

A file consists of blocks with an empty line between them. A block has comments (`# …`) and commands, one a line. If it
has commands, a line `----` and their output follow:

    # A asks B; C does not hear of it.
    submit A x SET k 1
    deliver A->B PreAccept
    ----
    A  x was nothing
    ...

`differences` runs a file and compares. `rewritten` returns the file with what happens. A person judges a difference:
the file says what should happen. The commands are in `commands.py`.
"""

import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from difflib import unified_diff
from pathlib import Path
from typing import Final

from epaxos.testing.scenarios import commands
from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.narrator import Narrator

SEPARATOR: Final = "----"
QUIET: Final = "ok"
"""The output of commands that have none."""


@dataclass
class Block:
    """Some commands and their output."""

    head: list[str] = field(default_factory=list)
    """Comments and commands as they stand in the file."""
    commands: list[tuple[int, list[str]]] = field(default_factory=list)
    """(line in the file, words)."""
    expected: list[str] = field(default_factory=list)

    def text(self) -> str:
        """Return the block as it stands in a file."""
        tail = [SEPARATOR, *self.expected] if self.commands else []
        return "\n".join([*self.head, *tail])


def parse(text: str) -> list[Block]:
    """Return the blocks of a file. Raises ScenarioError with the line if it is invalid."""
    blocks, block, is_in_output = [], Block(), False
    for number, line in enumerate([*text.splitlines(), ""], start=1):
        if not line.strip():
            if block.head:
                blocks.append(block)
            block, is_in_output = Block(), False
        elif is_in_output:
            block.expected.append(line)
        elif line == SEPARATOR:
            if not block.commands:
                raise ScenarioError(f"line {number}: no command stands before {SEPARATOR}")
            is_in_output = True
        else:
            block.head.append(line)
            if not line.startswith("#"):
                block.commands.append((number, _words(number, line)))
    return blocks


def _words(number: int, line: str) -> list[str]:
    try:
        return shlex.split(line)
    except ValueError as error:
        raise ScenarioError(f"line {number}: {error}") from None


def play(
    blocks: list[Block], act: Callable[[Narrator, Sequence[str]], list[str]] = commands.act
) -> Iterator[list[str]]:
    """Run the commands. Yields the output of each block. Raises ScenarioError with the line for an invalid command."""
    narrator: Narrator | None = None
    for block in blocks:
        lines: list[str] = []
        for number, words in block.commands:
            try:
                if narrator is None:
                    narrator = commands.begin(words)
                else:
                    lines += act(narrator, words)
            except ScenarioError as error:
                raise ScenarioError(f"line {number}: {error}") from None
        yield lines or [QUIET]


def rewritten(text: str, origin: str = "") -> str:
    """Return the file with the real output of its commands. Raises ScenarioError with `origin` and the line."""
    try:
        blocks = parse(text)
        for block, lines in zip(blocks, play(blocks), strict=True):
            block.expected = lines
    except ScenarioError as error:
        raise ScenarioError(f"{origin}: {error}" if origin else str(error)) from None
    return "\n\n".join(block.text() for block in blocks) + "\n"


def differences(path: Path) -> str:
    """Return the differences between the file at `path` and what happens, as a unified diff. Empty if there are none.

    Raises ScenarioError with the path and the line for an invalid file.
    """
    text = path.read_text(encoding="utf-8")
    actual = rewritten(text, str(path))
    lines = unified_diff(text.splitlines(), actual.splitlines(), f"{path}: expected", f"{path}: actual", lineterm="")
    return "\n".join(lines)
