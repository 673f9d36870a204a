"""Protocols that other packages offer, as if pip had installed them into this process."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from epaxos.messages import TABLE
from epaxos.protocols.registry import all_messages, offered

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "how-to" / "bring-your-own-protocol.md").read_text(encoding="utf-8")
MENCIUS = ROOT / "examples" / "mencius"


def block(language: str) -> str:
    """The code of the page in that language."""
    (text,) = re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)
    return text


def edited(text: str, *edits: tuple[str, str]) -> str:
    for old, new in edits:
        assert old in text, old
        text = text.replace(old, new)
    return text


def mencius(*edits: tuple[str, str]) -> dict[str, str]:
    """The files of the example. Each edit changes the one file that has its text."""
    files = {f"epaxos_mencius/{path.name}": path.read_text() for path in (MENCIUS / "epaxos_mencius").glob("*.py")}
    for old, new in edits:
        (name,) = (name for name, text in files.items() if old in text)
        files[name] = files[name].replace(old, new)
    return files


@contextmanager
def offering(folder: Path, files: dict[str, str], **entry_points: str) -> Iterator[None]:
    lines = "".join(f"{name} = {path}\n" for name, path in entry_points.items())
    info = {"METADATA": "Name: outside\nVersion: 1\n", "entry_points.txt": f"[epaxos.protocols]\n{lines}"}
    for name, text in (files | {f"outside-1.dist-info/{name}": text for name, text in info.items()}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    all_messages()  # what is imported later would be dropped from the table
    offered.cache_clear()
    try:
        with mock.patch.object(sys, "path", [str(folder), *sys.path]), mock.patch.dict(TABLE):
            yield
    finally:
        offered.cache_clear()
        for name in files:
            sys.modules.pop(name.removesuffix(".py").removesuffix("/__init__").replace("/", "."), None)
