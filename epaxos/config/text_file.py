"""The text of a file as editors and spreadsheets save it, and TOML in it with errors that say what to do."""

from __future__ import annotations

import codecs
import re
import tomllib
from typing import Any, Final

from epaxos.errors import ConfigError

_UTF16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)

_TYPOGRAPHY: Final = {
    "“": "a straight quote",
    "”": "a straight quote",
    "„": "a straight quote",
    "‘": "a straight quote",
    "’": "a straight quote",
    "\u00a0": "a plain space",
    "\u200b": "nothing",
}
"""Characters that word processors and web pages insert, and what a configuration needs instead."""


def decode(data: bytes) -> str:
    """Return the text of a file with plain line ends: UTF-8, or UTF-16 with its byte-order mark.

    Raises ConfigError for any other encoding.
    """
    try:
        text = data.decode("utf-16" if data.startswith(_UTF16) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"not UTF-8 at byte {error.start}, in line {line}: save the file as UTF-8") from None
    if "\0" in text:
        raise ConfigError("not a text file: it has null bytes. Save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Return the document. Raises ConfigError with the line, and names an invisible character if that is the cause."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{error}{_typography(text, str(error))}") from None
    except (ValueError, RecursionError):  # limits of the interpreter
        raise ConfigError("a number is too long, or arrays are nested too deeply") from None


def _typography(text: str, error: str) -> str:
    """Name the first typographic character on the line that the error names, and what to write instead."""
    found = re.search(r"at line (\d+)", error)
    line = text.splitlines()[int(found[1]) - 1] if found else ""
    for character in line:
        if character in _TYPOGRAPHY:
            return f": write {_TYPOGRAPHY[character]} in the place of {character!r} (U+{ord(character):04X})"
    return ""
