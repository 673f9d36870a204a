"""The event log of a replica: one line for each event, as text on a terminal and as JSON otherwise.

Events have stable names in snake_case, and an instance is written `replica.slot`: `fast_commit CA.118`.
"""

import json
import logging
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal, TextIO

from epaxos.ids import InstanceId, PeerId
from epaxos.node.observe.levels import ALWAYS, level_of
from epaxos.node.observe.outlet import Outlet, unwaited
from epaxos.protocols.interface import Note

Form = Literal["auto", "text", "json"]
"""`auto` is `text` on a terminal and `json` elsewhere."""
_LEVELS: Final = {logging.DEBUG: "debug", logging.INFO: "info", logging.WARNING: "warning", logging.ERROR: "error"}


def instance_name(id_: InstanceId, names: Sequence[str]) -> str:
    """Return the name of an instance, such as `CA.118`, or `CA.118@2` in a later epoch."""
    name = f"{names[id_.lane] if id_.lane < len(names) else id_.lane}.{id_.slot}"
    return f"{name}@{id_.epoch}" if id_.epoch else name


class Log:
    """The event log of the replica `name`.

    It never waits for its reader: lines that a full pipe or a paused terminal does not take are dropped and counted.
    """

    def __init__(
        self,
        name: str,
        names: Sequence[str] = (),
        *,
        out: TextIO | None = None,
        form: Form = "auto",
        trace: bool = False,
        level: int = logging.INFO,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        """`names` are the replicas' names by lane. `out` is stderr by default. `trace` adds the protocol's notes.

        Events below `level`, a level of `logging`, are left out.
        """
        self.level = level
        self.follow(names, names.__getitem__)
        self.is_tracing = trace
        """True if notes that are not urgent are written too."""
        self._out = unwaited(sys.stderr if out is None else out)
        as_json = form == "json" or (form == "auto" and not self._out.isatty())
        self._line = partial(_json_line if as_json else _text_line, name, wall_s)
        if isinstance(self._out, Outlet):
            self._out.announce(partial(_notice, self._line))

    @property
    def dropped(self) -> int:
        """The number of dropped lines."""
        return self._out.dropped if isinstance(self._out, Outlet) else 0

    def close(self) -> None:
        """Return when every line is written, or after a second. No event may follow."""
        if isinstance(self._out, Outlet):
            self._out.finish()

    def event(self, event: str, text: str = "", **fields: object) -> None:
        """Write one event: `text` is for people, `fields` are JSON-able values."""
        if (level := level_of(event)) >= self.level or event in ALWAYS:
            self._write(level, event, text, fields)

    def _write(self, level: int, event: str, text: str, fields: Mapping[str, object]) -> None:
        with suppress(OSError, ValueError):
            self._out.write(self._line(event, text, fields, level))
            self._out.flush()

    def follow(self, names: Sequence[str], name_of: Callable[[PeerId], str]) -> None:
        """Set the names of the lanes of a new epoch, and the function that returns a peer's name."""
        self._names = names
        self._name_of = name_of

    def note(self, note: Note) -> None:
        """Write a note if it is urgent or tracing is on."""
        if self.is_tracing or note.is_urgent:
            id_ = "" if note.id is None else instance_name(note.id, self._names)
            peer = "" if note.peer is None or not self._names else f"from {self._name_of(PeerId(note.peer))}"
            text = " ".join(filter(None, (id_, note.detail, peer)))
            if note.is_urgent:
                self.event(note.event, text)
            else:
                self._write(logging.DEBUG, note.event, text, {})


def _json_line(
    name: str, wall_s: Callable[[], float], event: str, text: str, fields: Mapping[str, object], level: int
) -> str:
    now = wall_s()
    at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now)) + f".{int(now % 1 * 1_000_000):06d}Z"
    head = {"time": at, "level": _LEVELS[level], "replica": name, "event": event}
    return json.dumps({**head, **({"text": text} if text else {}), **fields}, default=str) + "\n"


def _text_line(
    name: str, wall_s: Callable[[], float], event: str, text: str, fields: Mapping[str, object], level: int
) -> str:
    now = wall_s()
    at = time.strftime("%H:%M:%S", time.localtime(now)) + f".{int(now % 1 * 1_000):03d}"
    return f"{at} {_LEVELS[level]:7} {event_text(name, event, text, fields)}\n"


def event_text(name: str, event: str, text: str, fields: Mapping[str, object]) -> str:
    """Return an event as one printable line, without its time."""
    rest = (text, *(f"{key}={value}" for key, value in fields.items()))
    line = " ".join(filter(None, (name, event, *rest)))
    return "".join(char if char.isprintable() else "?" for char in line)


def _notice(line: Callable[[str, str, Mapping[str, object], int], str], lines: int) -> str:
    """Return the line that stands in the place of `lines` dropped lines."""
    return line("lines_dropped", "nothing read this log, or it could not be written", {"lines": lines}, logging.WARNING)
