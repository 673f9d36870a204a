"""The texts in a picture. They are shorter than those of a scenario file, and safe in Mermaid."""

import re
from typing import Final

from epaxos.command import Batch, Payload
from epaxos.ids import InstanceId
from epaxos.testing.byhand import START_US, InFlightMessage
from epaxos.testing.scenarios.narrator import Narrator

LETTERS_MAX: Final = 60
"""The longest line of a label. A longer one would push the replicas apart."""
_FIELDS: Final = (
    *("id", "ranges", "dep", "init_dep", "ballot", "phase", "nop", "invalid"),
    *("term", "view", "slot", "index", "commit", "pre", "granted", "ok"),
)
"""The fields that a picture shows, unless they are 0 or empty."""
_SPECIAL: Final = re.compile(r"[^\w {}=.,:@()\[\]*+/!?'…-]")
"""The characters that might mean something to Mermaid, to HTML or to Markdown."""


def label(*lines: str) -> str:
    """Return lines of any text as one label."""
    cut = (line if len(line) <= LETTERS_MAX else f"{line[: LETTERS_MAX - 1]}…" for line in lines)
    return "<br>".join(_SPECIAL.sub(lambda found: f"#{ord(found[0])};", line) for line in cut)


def of_message(narrator: Narrator, flight: InFlightMessage) -> str:
    """Return the type of a message, its subject, and the fields that decide what its receiver does."""
    message = flight.message
    shown = {name for name in _FIELDS if getattr(message, name, None)}
    if "dep" in shown:
        shown.discard("init_dep")
    kind, *fields = narrator.text(flight, shown).replace("init_dep=", "dep=").split()
    if "id" not in shown and (payload := getattr(message, "payload", None)) is not None:
        fields.insert(0, _submitted_as(narrator, payload) or narrator.words.payload(payload))
    if process_at := getattr(message, "process_at", 0):
        fields.append(f"at {(process_at - START_US) / 1_000:g} ms")
    return " ".join([kind, *fields])


def of_id(narrator: Narrator, id_: InstanceId) -> str:
    """Return the name of a decided id. A place in a log has none, so it gets that of its command."""
    payload, order = next(iter(narrator.cluster.decided[id_]))
    if isinstance(order, int):
        return _submitted_as(narrator, payload) or f"entry {narrator.id(id_)}"
    return narrator.id(id_)


def _submitted_as(narrator: Narrator, payload: Payload) -> str:
    """Return the name that the scenario gave to the commands of a payload, or nothing unless exactly one fits."""
    if not isinstance(payload, Batch):
        return ""
    names = [each.name for each in narrator.submissions.values() if each.packed == payload.packed]
    return names[0] if len(names) == 1 else ""
