"""Functions of time and chance that follow a command's head. They replace SQLite's, also in defaults and triggers."""

import hashlib
import re
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, Final, NoReturn

RANDOM_BYTES_MAX: Final = 1 << 20
NO_ROWID: Final = 2**63 - 1
"""SQLite's last inserted rowid while a write has inserted no row. See `File.forget_last_rowid`."""
_NOW_AT: Final = {
    **dict.fromkeys(("date", "time", "datetime", "julianday", "unixepoch"), (0,)),
    "strftime": (1,),
    "timediff": (0, 1),
}
"""The functions of time, each with the places at which it takes 'now'."""
_KEYWORDS: Final = {"current_timestamp": "datetime", "current_date": "date", "current_time": "time"}
_LOCAL: Final = re.compile(
    r"total_changes|load_extension|fts3_tokenizer|rtree(check|depth|node)|fts5_source_id"
    r"|sqlite_(version|source_id|compileoption_.*)"
)
"""The functions whose results differ between replicas. An authorizer would not see them in a default."""


def features() -> list[str]:
    """Return the functions and modules of this SQLite, as `function:sin`. Builds of one version differ in them."""
    with closing(sqlite3.connect(":memory:")) as db:
        lists = {kind: db.execute(f"PRAGMA {kind}_list").fetchall() for kind in ("function", "module")}
    return sorted({f"{kind}:{row[0]}" for kind, rows in lists.items() for row in rows})


class Functions:
    """The functions of one connection."""

    def __init__(
        self, db: sqlite3.Connection, refuse: Callable[[str], NoReturn], is_stored: Callable[[str], bool]
    ) -> None:
        """`is_stored` says whether the result of a function may become part of an index or a generated column."""
        self.time_ms = 0
        self.seed = b""
        self.draws = 0
        self.has_told_time = False
        self.first_rowid = 0
        """What `last_insert_rowid()` gives until the command has inserted a row."""
        self.is_asking = False
        """True during the statement of `inserted_rowid`, which an interrupt would turn into an ordinary error."""
        self._db = db
        self._refuse = refuse
        self._is_stored = is_stored
        self._plain = sqlite3.connect(":memory:", check_same_thread=False)
        """Has SQLite's own functions."""
        db.create_function("random", 0, lambda: int.from_bytes(self._draw(8), signed=True))
        db.create_function("randomblob", 1, lambda size: self._draw(self._value("max(1, CAST(? AS INT))", size or 0)))
        db.create_function("last_insert_rowid", 0, self._last_rowid)
        for keyword, name in _KEYWORDS.items():
            db.create_function(keyword, 0, partial(self._keyword, name))
        for name, count in self._plain.execute("SELECT DISTINCT name, max(narg, -1) FROM pragma_function_list"):
            if name in _NOW_AT:
                db.create_function(name, count, partial(self._time, name), deterministic=True)
            elif _LOCAL.fullmatch(name):
                db.create_function(name, count, partial(self._local, name))

    def begin(self, time_ms: int, seed: bytes) -> None:
        """Take the values of the next command."""
        self.time_ms, self.seed, self.draws, self.has_told_time = time_ms, seed, 0, False
        self.first_rowid = 0

    def inserted_rowid(self) -> int | None:
        """Return the rowid that SQLite has inserted last, or None after `File.forget_last_rowid`."""
        self.is_asking = True
        try:
            rowid = self._db.execute("SELECT 1 WHERE 0").lastrowid  # Python tells it only after a statement
        finally:
            self.is_asking = False
        return None if rowid == NO_ROWID else rowid

    def _last_rowid(self) -> int:
        return self.first_rowid if (rowid := self.inserted_rowid()) is None else rowid

    def close(self) -> None:
        """Release the second connection."""
        self._plain.close()

    def _draw(self, size: int) -> bytes:
        if size > RANDOM_BYTES_MAX:
            self._refuse(f"randomblob gives at most {RANDOM_BYTES_MAX} bytes")
        self.draws += 1
        return hashlib.shake_128(self.seed + self.draws.to_bytes(8)).digest(size)

    def _local(self, name: str, *_: object) -> NoReturn:
        self._refuse(f"{name}() differs between replicas")

    def _now(self) -> str:
        self.has_told_time = True
        return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(self.time_ms // 1000)) + f".{self.time_ms % 1000:03}"

    def _keyword(self, name: str) -> Any:
        return self._value(f"{name}(?)", self._now())

    def _time(self, name: str, *given: object) -> Any:
        places = _NOW_AT[name]
        values = [*given, "now"] if len(given) == places[0] else list(given)
        for at, word in enumerate([_word(value) for value in values]):
            if at > places[-1] and word in ("localtime", "utc"):
                self._refuse(f"'{word}' depends on the time zone of a host: store UTC, or give an offset")
            if at in places and word in ("now", "subsec", "subsecond"):
                if self._is_stored(name):  # SQLite's own function knows its caller, and refuses only that one
                    self._refuse(f"an index or a generated column uses {name}(): give it CURRENT_TIMESTAMP, not 'now'")
                values[at] = self._now()
                values += ["subsec"] * (word != "now" and name != "timediff")
        return self._value(f"{name}({','.join('?' * len(values))})", *values)

    def _value(self, expression: str, *values: object) -> Any:
        try:
            return self._plain.execute(f"SELECT {expression}", values).fetchone()[0]
        except sqlite3.Error as error:
            self._refuse(str(error))


def _word(value: object) -> str:
    """Return an argument as a function of time reads it."""
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    return text.partition("\0")[0].lower() if isinstance(text, str) else ""
