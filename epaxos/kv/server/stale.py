"""Reads that one replica answers alone: `EPAXOS STALE`, and the reads of a connection after `READONLY`.

    EPAXOS STALE command [arg ...]    an array: the age of the state in milliseconds, or nil; the reply to the command

No write is missing that any client was answered more than this age before the command was sent.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby

from epaxos.command import READ
from epaxos.kv import replies
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking, Foreign, Local, Packed, ParseLimits, Refused
from epaxos.kv.server.pending import Pending
from epaxos.kv.server.permissions import permit
from epaxos.node.config.security import UserConfig
from epaxos.packing import cut_packed, pack_commands, read_mask


class Aged(Pending):
    """The `Waiter` of an `EPAXOS STALE`."""

    __slots__ = ("_age_ms",)

    _age_ms: int | None

    def aged(self, age_ms: int | None) -> None:
        """See `StaleRead.aged`."""
        self._age_ms = age_ms

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`. An error stands alone."""
        if not data.startswith(b"-"):
            data = replies.array((replies.NIL if self._age_ms is None else replies.integer(self._age_ms), data))
        super().reply(first, count, data)


def is_stale_read(item: Local) -> bool:
    """True if this is a command for `ask`."""
    args = item.args
    return len(args) > 2 and args[0].lower() == b"epaxos" and args[1].lower() == b"stale"


def ask(args: Sequence[bytes], secret: bytes, limits: ParseLimits, user: UserConfig) -> Packed | Refused:
    """Return the command to read, or the reply to a wrong one."""
    planned = plan(args[2:], limits)
    if isinstance(planned, Refused):
        return planned
    if isinstance(planned, Blocking | Local | Foreign) or not all(entry.flags & READ for entry in planned):
        return Refused(replies.error(b"ERR '%b' does not only read keys" % args[2].lower()), fatal=True)
    command = permit(user, planned, limits)
    return command if isinstance(command, Refused) else Packed(pack_commands(secret, [command]), 1)


def parts(item: Packed) -> Iterator[tuple[Packed, bool]]:
    """Yield the commands in order, with True for those that only read."""
    first = 0
    for reads, each in groupby(read_mask(item.packed)):
        count = len(list(each))
        yield Packed(cut_packed(item.packed, first, count), count), bool(reads)
        first += count
