"""The ids of streams as text: `milliseconds-sequence`, read as leniently as Redis reads them."""

import re
from typing import Final

from epaxos.kv import replies
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.store import Refusal, refuse
from epaxos.kv.keyspace.stream import MAX_ID

PART_BITS: Final = 64
PART_MAX: Final = (1 << PART_BITS) - 1
"""The highest number on each side of an id."""
_LONGEST: Final = 127
_NUMBER: Final = re.compile(rb"[ \t\n\v\f\r]*([+-]?)(\d+)", re.ASCII)


def join(ms: int, sequence: int) -> int:
    """Return the id of both parts."""
    return ms << PART_BITS | sequence


def show(id_: int) -> bytes:
    """Return an id as text."""
    return b"%d-%d" % (id_ >> PART_BITS, id_ & PART_MAX)


def reply(id_: int) -> bytes:
    """Return an id as a reply."""
    return replies.bulk(show(id_))


def parse(text: bytes, sequence: int = 0) -> int:
    """Return the id of a text, which may lack its second part: that is `sequence` then. Raises Refusal."""
    if len(text) > _LONGEST:
        raise invalid()
    ms, dash, rest = text.partition(b"-")
    parts = (_part(ms), _part(rest) if dash else sequence)
    if parts[0] is None or parts[1] is None:
        raise invalid()
    return join(parts[0], parts[1])


def parse_new(text: bytes) -> tuple[int, int | None]:
    """Return both parts of the id of a new entry. `*` as the second one gives None. Raises Refusal."""
    if text.partition(b"-")[2] == b"*":
        return parse(text[:-1] + b"0") >> PART_BITS, None
    return divmod(parse(text), 1 << PART_BITS)


def parse_any(text: bytes, sequence: int = 0) -> int:
    """As `parse`, but also take `-` and `+`, the lowest and the highest id."""
    return {b"-": 0, b"+": MAX_ID}[text] if text in (b"-", b"+") else parse(text, sequence)


def parse_range(first: bytes, last: bytes) -> tuple[int, int]:
    """Return the lowest and the highest id of an interval. `(` in front of an end excludes it. Raises Refusal."""
    return parse_first(first), _parse_last(last)


def parse_first(text: bytes) -> int:
    """Return the lowest id of an interval. Raises Refusal."""
    if not _excludes(text):
        return parse_any(text)
    id_ = parse(text[1:])
    if id_ == MAX_ID:
        raise refuse(b"invalid start ID for the interval")
    return id_ + 1


def _parse_last(text: bytes) -> int:
    if not _excludes(text):
        return parse_any(text, PART_MAX)
    id_ = parse(text[1:], PART_MAX)
    if not id_:
        raise refuse(b"invalid end ID for the interval")
    return id_ - 1


def _excludes(text: bytes) -> bool:
    return text[:1] == b"(" and len(text) > 1


def invalid() -> Refusal:
    """Return the refusal for a text that is not an id."""
    return refuse(b"Invalid stream ID specified as stream command argument")


def _part(text: bytes) -> int | None:
    """Return a number of 64 bits in whatever form C reads, or None. There, minus one is the highest number."""
    canonical = parse_i64(text)
    if canonical is not None:
        return canonical if canonical >= 0 else None
    found = _NUMBER.fullmatch(text)
    if found is None or int(found[2]) > PART_MAX:
        return None
    return -int(found[2]) & PART_MAX if found[1] == b"-" else int(found[2])
