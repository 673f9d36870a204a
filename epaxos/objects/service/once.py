"""`writes(once=…)`: the outcomes of recent requests, which their repeats get.

A request is one more key of its call, so all replicas agree on its first call. Requests without a common key run in
any order, and at other times. So none may remove another's row. A row that has ended only counts as absent, and a write
of the whole state removes it: no later call has an earlier time. `Caller` sends such a write at the latest after
`CLOCK_KEYS_MAX` requests.

Snapshots have the rows, so this is a stored format:

| bytes | field |
|---|---|
| 6 | the end, in milliseconds since 1970, big-endian |
| 16 | the id: BLAKE2b of the `canonical` array of the method's logged name and the arguments that `once` names |
| 16 | BLAKE2b of the `canonical` map of all arguments by name, without parameters and fields that have their default |
| the rest | the outcome (`objects/outcomes.py`) |

An outcome stays encoded. So it is a copy, and no later class has to fit it in order to start.
"""

import heapq
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from epaxos.objects.encoding.canonical import canonical
from epaxos.objects.encoding.type_forms import UNUSED
from epaxos.objects.signatures import arguments_of, is_default

ONCE_SINCE: Final = 14
"""The cluster version from which on calls have requests. An earlier release would run a repeat, and drop the rows."""
REPEATED: Final = 55799
"""The tag of the outcome that a repeat gets. A decoder of CBOR skips it, so callers get the first outcome."""
SWEEP_MAX: Final = 50_000
"""The most rows that one write removes. It must be well above `CLOCK_KEYS_MAX`, and equal at all replicas."""
_REPEATED_HEAD: Final = b"\xd9" + REPEATED.to_bytes(2)
_HASH_BYTES: Final = 16
_ID_AT: Final = 6
_ARGUMENTS_AT: Final = _ID_AT + _HASH_BYTES
_OUTCOME_AT: Final = _ARGUMENTS_AT + _HASH_BYTES


class Request(NamedTuple):
    """What a call asks for."""

    id: bytes
    arguments: bytes
    """The digest of the arguments."""

    @property
    def key(self) -> bytes:
        """The key that orders the calls of this request. Its first byte keeps it out of the prefixes of leases."""
        return b"\0" + self.id


def request_in(call: Sequence[Any], signature: bytes, once: Sequence[str]) -> Request | None:
    """Return the request of a call that `cbor2` has decoded, or None if an argument that `once` names is empty.

    It depends only on what the log has, since a default or a converter may differ between sites. Defaults do not count
    among the arguments, so that a deploy may add a parameter or a field between a request and its repeat.
    """
    arguments = arguments_of(signature, call[1], call[2] if call[2:] else {}, None)
    parts = [arguments.get(name) for name in once]
    if any(part in (None, "", b"") for part in parts):
        return None
    given = {name: value for name, value in arguments.items() if not is_default(signature, name, value)}
    return Request(_hash([call[0], *parts]), _hash(given))


def _hash(plain: Any) -> bytes:
    return blake2b(canonical(plain, _is_given), digest_size=_HASH_BYTES).digest()


def _is_given(label: str) -> bool:
    """A model of pydantic also lists the fields that were passed, including those that got their default."""
    return not label.endswith(UNUSED) and label != "+set"


class Requests:
    """The rows of one machine."""

    def __init__(self, saved: Iterable[bytes] = ()) -> None:
        """`saved` is a result of `save`."""
        self._rows: dict[bytes, bytes] = {}
        self._by_end: list[bytes] = []
        """A heap of the rows. It also has those that have ended and were replaced."""
        self.digest = 0
        """Replicas compare it. It leaves out the outcomes, which have each host's paths and order of sets."""
        for row in saved:
            self._add(row)

    def __len__(self) -> int:
        return len(self._rows)

    def save(self) -> list[bytes]:
        """Return the rows, in no order."""
        return [*self._rows.values()]

    def outcome_of(self, request: Request, now_ms: int, keep_ms: int, run: Callable[[], bytes]) -> bytes | None:
        """Return the outcome of `run`, or that of the request's first call. Return None if that had other arguments."""
        if row := self._rows.get(request.id):
            if _end_ms(row) > now_ms:
                is_same = row.startswith(request.arguments, _ARGUMENTS_AT)
                return _REPEATED_HEAD + row[_OUTCOME_AT:] if is_same else None
            self._remove(row)
        outcome = run()
        self._add(b"".join(((now_ms + keep_ms).to_bytes(_ID_AT), *request, outcome)))
        return outcome

    def sweep(self, now_ms: int) -> None:
        """Remove rows that have ended. Only a write of the whole state may do so."""
        least = len(self._rows) - SWEEP_MAX  # replaced rows do not count: a replica that has loaded a snapshot has none
        while len(self._rows) > least and self._by_end and _end_ms(self._by_end[0]) <= now_ms:
            row = heapq.heappop(self._by_end)
            if self._rows.get(row[_ID_AT:_ARGUMENTS_AT]) is row:
                self._remove(row)

    def _add(self, row: bytes) -> None:
        self._rows[row[_ID_AT:_ARGUMENTS_AT]] = row
        heapq.heappush(self._by_end, row)
        self.digest += int.from_bytes(row[:_OUTCOME_AT])

    def _remove(self, row: bytes) -> None:
        del self._rows[row[_ID_AT:_ARGUMENTS_AT]]
        self.digest -= int.from_bytes(row[:_OUTCOME_AT])


def _end_ms(row: bytes) -> int:
    return int.from_bytes(row[:_ID_AT])
