"""Calls from below `RELEASES_SINCE`, which name no release: in stored logs, and until `epaxos finish-upgrade`.

Such a call has a *mark* for each of its methods: a *revision*, a hash of the method's bytecode, and the version of
Python, with spaces between them. A revision has the method's `version` and the places of its keys, as in `2(0)`. It may
also have hashes, as in `2+9f86d081.538dc13e(0)`. The revisions in force are replicated state. The oldest calls have no
marks, and are of version 1.

Those hashes can no longer be computed. So this release copies them from the revisions in force, and notices only an
edit of a method's version, keys or own body.
"""

from collections.abc import Mapping
from typing import Final

from epaxos.machines.interface import OtherCode
from epaxos.machines.rerun import why_not_rerun
from epaxos.machines.revisions import FINISH_FIRST, HASHES
from epaxos.objects.schema import Schema

_BODIES_SINCE: Final = 12
"""Below this cluster version, a method could be edited without any step."""


def check(name: str, mark: str, version: int, schema: Schema) -> None:
    """Raise OtherCode if a class must not run a call of a cluster version with this mark, which may be empty."""
    own = schema.older_marks
    if not mark:
        if not own.get(name, "1(").startswith("1("):
            raise OtherCode(f"the log has a call of `{name}` in version 1, and this class has another version")
    elif name not in own or HASHES.sub("", mark.split()[0]) != own[name].split()[0]:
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
