"""Outlines of a state, by which a replica notices that a read has changed it.

To encode the state twice would cost each read too much. So all reads are checked for the sizes and identities of the
attributes, and only some for their content. A change that is missed shows when the replicas compare their snapshots.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from epaxos.objects.encoding.type_forms import SCALARS
from epaxos.objects.replicated import Replicated, options_of
from epaxos.objects.state import ObjectState
from epaxos.objects.values import Codec

FIRST_CALLS: Final = 16
"""The content is compared in this many calls of each read, and then in each call whose number is a power of two."""
CONTENT_BYTES_MAX: Final = 1 << 18
"""The content of a larger attribute is not compared. This size takes a few milliseconds."""
_CONTAINERS: Final = (dict, list, set, deque, bytearray)


class Outliner:
    """Watches the reads of one machine."""

    def __init__(self, stored: ObjectState[Any], codec: Codec) -> None:
        self._stored = stored
        self._codec = codec
        self._calls: Counter[str] = Counter()
        self._skipped: set[str] = set()
        """The attributes that were too large, or could not be encoded. They are not tried again."""
        self.is_thorough = False
        """True to compare the whole content in every call."""

    def watch(self, method: str) -> Callable[[], bool]:
        """Call this before a read. It returns a function that tells afterwards whether the state has changed."""
        if self.is_thorough:
            with suppress(TypeError):  # the next snapshot reports it
                digests = self._stored.digests()
                return lambda: self._differs(digests)
        self._calls[method] = number = self._calls[method] + 1
        sizes = _sizes(self._stored.object)
        if number > FIRST_CALLS and number.bit_count() > 1:
            return lambda: sizes != _sizes(self._stored.object)
        before = self._contents()
        return lambda: sizes != _sizes(self._stored.object) or self._has_other_contents(before)

    def _differs(self, digests: dict[str, int]) -> bool:
        with suppress(TypeError):
            return digests != self._stored.digests()
        return True

    def _has_other_contents(self, before: dict[str, int]) -> bool:
        after = self._contents()
        changed = [name for name, digest in after.items() if before.get(name, digest) != digest]
        # A converter whose output varies is a fault of another kind, which the next snapshot names.
        again = self._contents() if changed else {}
        return any(again.get(name) == after[name] for name in changed)

    def _contents(self) -> dict[str, int]:
        """Return the digest of each small attribute that may change in place."""
        found = {}
        for name, value in _attributes(self._stored.object, ""):
            if type(value) in SCALARS or name in self._skipped:
                continue
            try:
                found[name] = self._codec.encode(value, CONTENT_BYTES_MAX)[1]
            except Exception:  # noqa: BLE001  # a getter is code of the program
                self._skipped.add(name)
        return found


def _attributes(state: Replicated, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of each attribute of an object and of its parts."""
    transient = options_of(type(state)).transient
    for name, value in vars(state).items():
        if name in transient:
            continue
        if isinstance(value, Replicated):
            yield from _attributes(value, f"{path}{name}.")
        else:
            yield path + name, value


def _sizes(state: Replicated) -> list[int]:
    """Return the size of each attribute that is a container, and the identity of each other one."""
    return [len(value) if isinstance(value, _CONTAINERS) else id(value) for _, value in _attributes(state, "")]
