"""Encoders of commands on lists whose entries do not follow from their shape."""

from collections.abc import Sequence
from typing import Final

from epaxos.command import Command, Entry
from epaxos.kv.commands import lists
from epaxos.kv.commands.lists import AFTER, BEFORE, LEFT, RIGHT
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.registry import LIST, TWO
from epaxos.kv.parse.encode import SYNTAX_ERROR
from epaxos.kv.parse.items import Refused

_SIDES: Final = (LEFT, RIGHT)
_PLACES: Final = (BEFORE, AFTER)


@LIST.encoder(lists.linsert, "linsert 5 2.2.0 write denyoom")
def linsert(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Insert an element before or after another one."""
    place = args[2].lower()
    if place not in _PLACES:
        return Refused(SYNTAX_ERROR)
    return (Entry(op, flags, args[1], pack_args((place, *args[3:]))),)


@LIST.encoder(lists.lmove, "lmove 5 6.2.0 write denyoom", TWO)
def lmove(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Move an element from one end of a list to an end of another."""
    sides = [arg.lower() for arg in args[3:5]]
    if not all(side in _SIDES for side in sides):
        return Refused(SYNTAX_ERROR)
    return (Entry(op, flags, args[1], pack_args(sides)), Entry(op, flags, args[2], b""))


@LIST.encoder(lists.lmove, "rpoplpush 3 1.2.0 write denyoom", TWO)
def rpoplpush(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Move the last element of a list to the left of another."""
    return lmove(op, flags, (*args, RIGHT, LEFT))
