"""Calls from below `RELEASES_SINCE`, which name no release: in stored logs, and until `epaxos finish-upgrade`.

Such a call has a *mark* for each of its methods: a *revision*, a hash of the method's bytecode, and the version of
Python, with spaces between them. A revision has the method's `version` and the places of its keys, as in `2(0)`. It may
also have hashes, as in `2+9f86d081.538dc13e(0)`. The revisions in force are replicated state. The oldest calls have no
marks, and are of version 1.

Those hashes can no longer be computed. So this release copies them from the revisions in force, and notices only an
edit of a method's version, keys or own body.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import cbor2

from epaxos.errors import Refused, Rejected
from epaxos.machines.in_force import NOT_IN_FORCE
from epaxos.machines.interface import OtherCode
from epaxos.machines.rerun import why_not_rerun
from epaxos.objects.encoding.older import LOCKSTEP_SINCE
from epaxos.objects.schema import Schema

OLDER_SWITCH: Final = b"\xffswitch"
"""Begins the command that changes the revisions in force."""
FINISH_FIRST: Final = "Deploy an edited class only after `epaxos finish-upgrade`"
_BODIES_SINCE: Final = 12
"""Below this cluster version, a method could be edited without any step."""
_HASHES: Final = re.compile(r"\+[^(]*")


def revisions_in(marks: Mapping[str, str], version: int) -> dict[str, str]:
    """Return the revision in each mark, by the rules of a cluster version. A fifth part is a hash of the types."""
    found = {name: mark.split(" ") for name, mark in marks.items()}
    return {
        name: revision.replace("(", f"+{rest[3]}(") if len(rest) > 3 and version >= LOCKSTEP_SINCE else revision
        for name, (revision, *rest) in found.items()
    }


def check(name: str, mark: str, version: int, schema: Schema) -> None:
    """Raise OtherCode if a class must not run a call of a cluster version with this mark, which may be empty."""
    own = schema.older_marks
    if not mark:
        if not own.get(name, "1(").startswith("1("):
            raise OtherCode(f"the log has a call of `{name}` in version 1, and this class has another version")
    elif name not in own or _HASHES.sub("", mark.split()[0]) != own[name].split()[0]:
        raise OtherCode(f"the log has a call of `{name}`, which this class lacks, or has with another version or keys")
    elif version >= _BODIES_SINCE and name in schema.older_bodies and (advice := _why_not_as_body(mark, name, own)):
        raise OtherCode(f"the log has a call of `{name}` with another body. {FINISH_FIRST}", advice)


def is_edited(name: str, theirs: Mapping[str, str], schema: Schema) -> bool:
    """True if a voter with these marks and this replica could not run each other's calls of a method."""
    if name not in theirs:
        return bool(theirs)
    try:
        check(name, theirs[name], _BODIES_SINCE, schema)
    except OtherCode:
        return True
    return False


def _why_not_as_body(mark: str, name: str, own: Mapping[str, str]) -> str:
    """Return the advice for a body that differs. That of another Python says nothing."""
    (_, body, python, *_), (_, own_body, own_python) = mark.split(), own[name].split()
    return why_not_rerun(sorted(own.items())) if python == own_python and body != own_body else ""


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

    def completion(self, own: Mapping[str, str]) -> bytes:
        """Return the switch that adds the methods which were never called, or nothing if there are none.

        Revisions with the hash of a source, after a dot, are left to the last release, which cannot mix both kinds.
        """
        lacking = {name: mark.split()[0] for name, mark in own.items() if name not in self.in_force}
        if not lacking or any("." in each for each in self.in_force.values()):
            return b""
        return OLDER_SWITCH + cbor2.dumps([self.switches, self.in_force | lacking])

    def mark(self, name: str, own: Mapping[str, str]) -> str:
        """Return the mark for a new call of a method. Raises Rejected."""
        revision, _, rest = own[name].partition(" ")
        if self.in_force.get(name) == "":
            raise Rejected("busy", f"an earlier deploy of `{name}` is unfinished: run `epaxos finish-upgrade`")
        if _HASHES.sub("", self.in_force.get(name, "")) != revision:
            raise Rejected("too_new", f"`{name}` is new, or has another version or other keys. {FINISH_FIRST}")
        return f"{self.in_force[name]} {rest}"
