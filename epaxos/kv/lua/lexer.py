"""From the source of a script to words."""

import re
from typing import Any, Final, NamedTuple

from epaxos.kv.lua import numbers

NAME: Final = "<name>"
NUMBER: Final = "<number>"
STRING: Final = "<string>"
END: Final = "<eof>"

KEYWORDS: Final = frozenset(
    b"and break do else elseif end false for function if in local nil not or".split()
    + b"repeat return then true until while".split()
)

_WORD: Final = re.compile(
    rb"""
    (?P<space>[ \t\r\n\v\f]+|--(?!\[=*\[)[^\n]*)
    | (?P<long>(?:--)?\[(?P<level>=*)\[)
    | (?P<name>[A-Za-z_][A-Za-z0-9_]*)
    | (?P<number>(?:\d|\.\d)(?:[eE][+-]|[A-Za-z0-9_.])*)
    | (?P<string>["'])
    | (?P<symbol>\.\.\.|\.\.|==|~=|<=|>=|[-+*/%^\#<>=(){}\[\];:,.])
    """,
    re.VERBOSE,
)
_PLAIN: Final = {quote: re.compile(rb"[^\\\n" + quote + rb"]*") for quote in (b'"', b"'")}
_ESCAPES: Final = {
    ord("a"): b"\a",
    ord("b"): b"\b",
    ord("f"): b"\f",
    ord("n"): b"\n",
    ord("r"): b"\r",
    ord("t"): b"\t",
    ord("v"): b"\v",
    ord("\n"): b"\n",
}
_CODE: Final = re.compile(rb"\d{1,3}")


class Token(NamedTuple):
    """One word of the source."""

    kind: str
    """`NAME`, `NUMBER`, `STRING`, `END`, or the keyword or symbol itself."""
    value: Any
    line: int
    text: bytes
    """The word as it stands in the source, for errors."""


class Malformed(Exception):
    """The source is not Lua."""

    def __init__(self, line: int, why: bytes, near: bytes | None = None) -> None:
        """`line` is 0 for a fault of the script as a whole."""
        super().__init__(why)
        self.message = why
        if line:
            where = b"Error compiling script (new function): user_script:%d: " % line
            self.message = where + why + (b"" if near is None else b" near '%b'" % near)


def tokens(source: bytes) -> list[Token]:
    """Return the words of a script, with `END` as the last. Raises Malformed."""
    found: list[Token] = []
    at, line = 0, 1
    while at < len(source):
        match = _WORD.match(source, at)
        if match is None:
            raise Malformed(line, b"unexpected symbol", source[at : at + 1])
        kind, text, start = match.lastgroup, match.group(), at
        at = match.end()
        if match["long"] is not None:
            is_comment = text.startswith(b"--")
            value, at = _long(source, at, match["level"], line, b"long comment" if is_comment else b"long string")
            if not is_comment:
                found.append(Token(STRING, value, line, source[start:at]))
            line += source.count(b"\n", start, at)
        elif kind == "space":
            line += text.count(b"\n")
        elif kind == "name":
            found.append(Token(text.decode() if text in KEYWORDS else NAME, text, line, text))
        elif kind == "number":
            number = numbers.parse(text)
            if number is None:
                raise Malformed(line, b"malformed number", text)
            found.append(Token(NUMBER, number, line, text))
        elif kind == "string":
            value, at = _string(source, at, text, line)
            found.append(Token(STRING, value, line, source[start:at]))
            line += source.count(b"\n", start, at)
        else:
            found.append(Token(text.decode(), None, line, text))
    found.append(Token(END, None, line, b"<eof>"))
    return found


def _long(source: bytes, at: int, level: bytes, line: int, what: bytes) -> tuple[bytes, int]:
    """Return a string or comment in long brackets, and where it ends. `at` is after the opening one."""
    closing = b"]" + level + b"]"
    end = source.find(closing, at)
    if end < 0:
        raise Malformed(line, b"unfinished " + what, b"<eof>")
    text = source[at:end].replace(b"\r\n", b"\n")
    return text[1:] if text[:1] == b"\n" else text, end + len(closing)


def _string(source: bytes, at: int, quote: bytes, line: int) -> tuple[bytes, int]:
    """Return a quoted string, and where it ends. `at` is after its quote."""
    parts: list[bytes] = []
    start = at - 1
    while True:
        plain = _PLAIN[quote].match(source, at)
        assert plain is not None
        parts.append(plain.group())
        at = plain.end()
        if source[at : at + 1] == quote:
            return b"".join(parts), at + 1
        if source[at : at + 1] != b"\\" or at + 1 == len(source):
            raise Malformed(line, b"unfinished string", source[start:at] if at < len(source) else b"<eof>")
        code = _CODE.match(source, at + 1)
        if code is None:
            parts.append(_ESCAPES.get(source[at + 1], source[at + 1 : at + 2]))
            at += 2
        elif int(code.group()) > 255:
            raise Malformed(line, b"escape sequence too large", source[start:at])
        else:
            parts.append(bytes((int(code.group()),)))
            at = code.end()
