"""Decides which older calls of a replicated object take effect. `objects/releases/older.py` explains their marks."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import cbor2

from epaxos.errors import Refused
from epaxos.machines.in_force import NOT_IN_FORCE

OLDER_SWITCH: Final = b"\xffswitch"
"""Begins the command that changes the revisions in force."""
_TYPES_SINCE: Final = 10
"""Below this `Header.version`, the revision of a call lacks the hash of the class's types."""


def revisions_in(marks: Mapping[str, str], version: int) -> dict[str, str]:
    """Return the revision in each mark, by the rules of a cluster version. A fifth part is a hash of the types."""
    found = {name: mark.split(" ") for name, mark in marks.items()}
    return {
        name: revision.replace("(", f"+{rest[3]}(") if len(rest) > 3 and version >= _TYPES_SINCE else revision
        for name, (revision, *rest) in found.items()
    }


class Revisions:
    """The revision of each method whose older calls take effect. An empty one is closed."""

    def __init__(self, switches: int = 0, in_force: Mapping[str, str] | None = None) -> None:
        self.switches = switches
        """The number of switches so far. Until the first, calls name no revision."""
        self.in_force = dict(in_force or {})
        """By the names that calls carry."""

    def admit(self, named: Mapping[str, str]) -> None:
        """Raise Refused unless the revisions that a command has named are in force."""
        if not named.items() <= self.in_force.items() or (self.switches and not named):
            raise Refused(NOT_IN_FORCE)

    def switch(self, command: bytes) -> None:
        """Apply a command that begins with `OLDER_SWITCH`, unless another came first."""
        with suppress(cbor2.CBORDecodeError):
            match cbor2.loads(command.removeprefix(OLDER_SWITCH)):
                case [self.switches, dict(table)] if all(type(each) is str for each in (*table, *table.values())):
                    self.switches += 1
                    self.in_force = table
