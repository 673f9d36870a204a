"""Judges a statement by its text alone. The authorizer could not: it also sees the statements of virtual tables."""

import re
from itertools import islice, takewhile
from typing import Final

from epaxos.sqlite.commands import OLD_WRITE, QUERY, refusal
from epaxos.sqlite.schema import OWN_TABLE, places, tokens

DEFINING: Final = frozenset({"create", "drop", "alter"})
_READING: Final = frozenset({"select", "values", "with", "pragma", "explain"})
_KNOWN: Final = _READING | DEFINING | {"insert", "replace", "update", "delete"}
_OF_A_FILE: Final = "it is about the file of one replica, and not about the rows that all of them have"
_WHY_NOT: Final = {
    **dict.fromkeys(
        ("begin", "commit", "end", "rollback", "savepoint", "release"),
        "each call is one transaction, so pass its statements to `transaction`",
    ),
    **dict.fromkeys(("attach", "detach", "vacuum", "analyze", "reindex"), _OF_A_FILE),
}
_WHY_NOT_OLD: Final = {
    "explain": _OF_A_FILE,
    "pragma": "it is about the file of one replica. To see a table's columns, select from pragma_table_info('NAME')",
    **_WHY_NOT,
}
_PRAGMA: Final = re.compile(
    r"(explain (query plan )?)?pragma (main \. )?"
    r"(user_version|application_id|table_x?info|index_(list|x?info)|foreign_key_(list|check)|(defer_)?foreign_keys)"
    r"( [=(;].*)?",
    re.DOTALL,
)
"""The pragmas that all replicas answer alike."""
_CONSTRAINTS: Final = frozenset({"constraint", "not", "null", "check", "default", "collate", "references", "as"})
_LONG_INTEGER: Final = re.compile(r"""(['"]?[-+]?\d{16,})(['"]?)""")


def admit(sql: str, word: str, kind: bytes) -> None:
    """Raise Refused unless a command of this kind may have the statement, whose first token is `word`."""
    if why := (_WHY_NOT_OLD if kind == OLD_WRITE else _WHY_NOT).get(word):
        raise refusal(f"{word.upper()} is refused: {why}")
    if not word and kind != OLD_WRITE:
        raise refusal("syntax error: the statement is empty, or only a comment", "SQLITE_ERROR")
    if word not in _KNOWN:
        raise refusal(f'near "{word:.40}": syntax error', "SQLITE_ERROR")
    is_pragma = word in ("pragma", "explain") and "pragma" in islice(tokens(sql), 4)
    if is_pragma and not _PRAGMA.fullmatch(" ".join(tokens(sql))):
        raise refusal(f"this PRAGMA is refused: {_OF_A_FILE}")
    if word == "explain" and kind != QUERY:
        raise refusal("a plan is that of one replica: pass EXPLAIN to `query`")
    if kind == QUERY and word not in _READING:
        raise refusal(f"a query only reads: pass {word.upper()} to `execute`", "SQLITE_READONLY")
    if word in DEFINING and OWN_TABLE in sql.lower():
        raise refusal(f"names with {OWN_TABLE} belong to the replica")


def with_stable_default(sql: str) -> str:
    """Return an ALTER TABLE whose new column has a default that old rows read as a stored row would.

    With `TEXT DEFAULT false`, SQLite 3.40 reads an integer from old rows, and text after a snapshot. With
    `REAL DEFAULT 9007199254740993`, an index has that integer, and the rounded one after a snapshot.
    """
    words = list(tokens(sql))
    if "add" not in words:
        return sql
    name = words.index("add") + 1
    name += words[name : name + 1] == ["column"]
    type_ = " ".join(takewhile(lambda word: word not in _CONSTRAINTS, words[name + 1 :]))
    is_text = re.search("char|clob|text", type_)
    if "int" in type_ or not (is_text or re.search("real|floa|doub", type_)):
        return sql
    signs_removed = [each for each in places(sql) if each[1] not in ("(", "+", "-")]
    for before, value in zip(signs_removed[-2::-1], signs_removed[::-1], strict=False):
        if before[1].lower() == "default":
            text = value[1]
            if is_text:
                text = {"false": "0", "true": "1"}.get(text.lower(), text)
            elif found := _LONG_INTEGER.fullmatch(text):
                text = f"{found[1]}.0{found[2]}"
            sql = sql[: value.start()] + text + sql[value.end() :]
    return sql
