"""Tells from a consumer's saved position whether it has handled all entries that were acknowledged at some moment.

That moment is kept as a *mark*: the position of the log's end, as found with a quorum. A consumer may never save the
mark itself, since reads and refused commands lie between entries. So the test is whether its next entry is after the
mark.
"""

from collections.abc import Callable
from typing import Final

import trio

from epaxos.engine.apply.applied_log import LogEntry
from epaxos.engine.apply.log_position import Kind, Origin, Position
from epaxos.errors import Rejected
from epaxos.node.consumer import origin_of
from epaxos.node.replica import Replica

IsGiven = Callable[[bytes], bool]
"""Returns True if consumers get the entry with this payload. An object's `follow` omits entries without a call."""
_STEP_S: Final = 0.001


def is_any(payload: bytes) -> bool:
    """The `IsGiven` of a plain log, whose consumers get every entry."""
    return True


async def mark_if_behind(replica: Replica, is_given: IsGiven, saved: str, mark: str, key: bytes | None) -> str:
    """Return "" if a consumer at `saved` has passed the mark, and otherwise the mark for the next call.

    The first call has no mark, and takes a new one. Raises Rejected without a quorum, and LogTruncated as `log` does.
    """
    with trio.move_on_after(replica.dispatcher.timeout_s):
        await replica.dispatcher.await_state()
        here = origin_of(replica.dispatcher.driver, key)
        if origin_in(mark) != here:
            mark = await replica.position(key=key)
        if origin_in(saved) == here:
            entry = await _next_before(replica, is_given, saved, mark, key)
        else:  # the position is from another disk, so it cannot be compared with the mark: read to the end
            entry = await _next_of_all(replica, is_given, saved, key)
        return mark if entry is not None and place_in(entry.position) <= place_in(mark) else ""
    raise Rejected("no_quorum", "this replica has not found the end of the log in time: see `epaxos status`")


async def _next_before(
    replica: Replica, is_given: IsGiven, saved: str, mark: str, key: bytes | None
) -> LogEntry | None:
    """Return the consumer's next entry, or None if the log has none up to the mark. This asks no peer."""
    entries = replica.log(saved, key=key)
    while place_in(entries.position) < place_in(mark):
        if (entry := await entries.poll(_STEP_S)) is not None and is_given(entry.payload):
            return entry
    return None


async def _next_of_all(replica: Replica, is_given: IsGiven, saved: str, key: bytes | None) -> LogEntry | None:
    async for entry in replica.log(saved, key=key, follow=False):
        if is_given(entry.payload):
            return entry
    return None


def origin_in(text: str) -> Origin | None:
    """Return the `Origin` of a position, or None for the start of the log."""
    if not text:
        return None
    position = Position.parse(text)
    return Origin(position.cluster, position.scope)


def place_in(text: str) -> int:
    """Return a number that orders the positions of one origin."""
    if not text:
        return 0
    position = Position.parse(text)
    return position.offset if position.kind is Kind.ONE_KEY else position.place
