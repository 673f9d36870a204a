"""Decodes a text file as editors and spreadsheets save it, and parses TOML with errors that say what to do."""

import io
import json
import re
import sys
import tomllib
from typing import Any, Final

from epaxos.errors import ConfigError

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
_TOML_1_1: Final = {
    r"\{[^}]*$": "write the inline table on one line",
    r",\s*\}": "remove the comma before the }",
    r"\\[ex]": "write \\u001b for \\e, and \\u00HH for \\xHH",
}
"""Patterns of a line that only TOML 1.1 allows, which `tomllib` reads from Python 3.15 on -> the form in TOML 1.0."""


def decode(data: bytes) -> str:
    """Return the text of a file with plain line ends: UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    Raises ConfigError for any other encoding.
    """
    try:
        text = io.TextIOWrapper(io.BytesIO(data), json.detect_encoding(data)).read()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"not UTF-8 at byte {error.start}, in line {line}: save the file as UTF-8") from None
    if "\0" in text:
        raise ConfigError("not a text file: it has null bytes. Save it as UTF-8")
    return text


def parse_toml(text: str) -> dict[str, Any]:
    """Return the document. Raises ConfigError with the line, and with a remedy if the cause is hard to see."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{error}{_remedy(text, error.lineno)}") from None
    except ValueError, RecursionError:  # limits of the interpreter
        raise ConfigError("a number is too long, or arrays are nested too deeply") from None


def _remedy(text: str, lineno: int) -> str:
    """Name the first typographic character or syntax of TOML 1.1 on the line of an error, and what to write instead."""
    line = text.split("\n")[lineno - 1]
    for character in line:
        if character in _TYPOGRAPHY:
            return f": write {_TYPOGRAPHY[character]} in the place of {character!r} (U+{ord(character):04X})"
    for pattern, remedy in _TOML_1_1.items() if sys.version_info < (3, 15) else ():
        if re.search(pattern, line):
            return f": this may be TOML 1.1, which needs Python 3.15; {remedy}"
    return ""
