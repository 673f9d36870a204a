"""Calls in stored logs from below cluster version 13, which name no release.

Such a call has a *mark* for each of its methods: a *revision*, a hash of the method's bytecode, and the version of
Python, with spaces between them. A revision has the method's `version` and the places of its keys, as in `2(0)`. It may
also have hashes, as in `2+9f86d081.538dc13e(0)`. The revisions in force are replicated state. The oldest calls have no
marks, and are of version 1.

Those hashes can no longer be computed. So a replay notices only an edit of a method's version, keys or own body.
"""

import re
from collections.abc import Mapping
from typing import Final

from epaxos.machines.interface import OtherCode
from epaxos.machines.rerun import why_not_rerun
from epaxos.objects.schema import Schema

_HASHES: Final = re.compile(r"\+[^(]*")
_BODIES_SINCE: Final = 12
"""Below this cluster version, a method could be edited without any step."""


def check(name: str, mark: str, version: int, schema: Schema) -> None:
    """Raise OtherCode if a class must not run a call of a cluster version with this mark, which may be empty."""
    own = schema.older_marks
    if not mark:
        if not own.get(name, "1(").startswith("1("):
            raise OtherCode(f"the log has a call of `{name}` in version 1, and this class has another version")
    elif name not in own or _HASHES.sub("", mark.split()[0]) != own[name].split()[0]:
        raise OtherCode(f"the log has a call of `{name}`, which this class lacks, or has with another version or keys")
    elif version >= _BODIES_SINCE and name in schema.older_bodies and (advice := _why_not_as_body(mark, name, own)):
        raise OtherCode(f"the log has a call of `{name}` with another body", advice)


def _why_not_as_body(mark: str, name: str, own: Mapping[str, str]) -> str:
    """Return the advice for a body that differs. That of another Python says nothing."""
    (_, body, python, *_), (_, own_body, own_python) = mark.split(), own[name].split()
    return why_not_rerun(sorted(own.items())) if python == own_python and body != own_body else ""
