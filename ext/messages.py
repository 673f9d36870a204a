# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""The codec of messages, and the checks of their frequent kinds of fields. `epaxos/messages.py` declares them."""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import cython

from epaxos._ext.packing import check_batch
from epaxos.command import NOP
from epaxos.errors import ProtocolError
from epaxos.ids import MAX_SLOT, InstanceId, Vector
from epaxos.runtime.cbor import dumps, loads

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import named, ssize
else:
    from epaxos._ext.raw import named, ssize

FIRST_HINT = 192
"""The first code of hints. A replica ignores an unknown hint. An unknown code below is an error."""
ENGINE_CODES = range(FIRST_HINT, 224)
"""The codes of the engine's own messages, which pass between replicas of any epochs."""

# ----------------------------------------------------------------------------------------------------- kinds of fields


class Kind(NamedTuple):
    """How a kind of field stands in the array: in CBOR's form, tuples as arrays.

    `load` raises ProtocolError for anything out of bounds.
    """

    name: str
    bounds: str
    load: Callable[[Any, int], Any]
    """(value from CBOR, cluster size) -> field"""


@cython.final
@cython.cclass
class Integer:
    """The `Kind.load` of the integers low … high."""

    _low: Any
    _high: Any

    def __init__(self, low: int, high: int) -> None:
        self._low = low
        self._high = high

    def __call__(self, value: Any, n: int) -> int:
        return self.check(value)

    @cython.cfunc
    def check(self, value: Any) -> int:
        if type(value) is not int or not self._low <= value <= self._high:
            raise ProtocolError(f"{value!r:.40} is not an integer from {self._low} to {self._high}")
        return value


_EPOCH = cython.declare(Integer, Integer(0, 0xFFFFFFFF))


@cython.ccall
def load_array(value: Any, low: ssize, high: ssize, what: str) -> list[Any]:
    if type(value) is not list or not low <= len(value) <= high:
        raise ProtocolError(f"{what} is not an array of {low} to {high} items")
    return value


@cython.ccall
def load_lane(value: Any, n: int) -> int:
    if type(value) is not int or not 0 <= value < n:
        raise ProtocolError(f"{value!r:.40} is not a lane of {n}")
    return value


def load_id(value: Any, n: int) -> InstanceId:
    epoch, slot, lane = load_array(value, 3, 3, "id")
    if type(slot) is not int or not 1 <= slot <= MAX_SLOT:
        raise ProtocolError(f"slot {slot!r:.40} of an id is not positive")
    return named(InstanceId, (_EPOCH.check(epoch), slot, load_lane(lane, n)))


def load_vector(value: Any, n: ssize) -> Vector:
    slots = load_array(value, n, n, "vector")
    for slot in slots:
        if type(slot) is not int or not 0 <= slot <= MAX_SLOT:
            raise ProtocolError(f"{slot!r:.40} in a vector is not a slot")
    return tuple(slots)


PAYLOAD = Kind("payload", "0 absent, 1 NOP, 2 the batch after the array", Integer(0, 2))
_ABSENT, _NOP, _BATCH = 0, 1, 2

# ----------------------------------------------------------------------------------------------------------- the codec


@cython.final
@cython.cclass
class _Layout:
    """The fields of a class of messages."""

    cls: Any
    code: Any
    names: tuple[str, ...]
    loads: tuple[Any, ...]
    payload_at: ssize  # or -1
    has_post_init: cython.bint

    def __init__(self, cls: Any, fields: Sequence[tuple[str, Kind]]) -> None:
        self.cls = cls
        self.code = cls.code
        self.names = tuple([name for name, _ in fields])
        self.loads = tuple([kind.load for _, kind in fields])
        self.payload_at = max([at for at, (_, kind) in enumerate(fields) if kind is PAYLOAD], default=-1)
        self.has_post_init = hasattr(cls, "__post_init__")


_BY_CLASS = cython.declare(dict[Any, Any], {})
_BY_CODE = cython.declare(dict[Any, Any], {})
_allocate = object.__new__


def register(cls: Any, fields: Sequence[tuple[str, Kind]]) -> None:
    """Make a class of messages known to the codec, with its fields in wire order."""
    _BY_CLASS[cls] = _BY_CODE[cls.code] = _Layout(cls, fields)


def encode(message: Any) -> tuple[bytes, bytes]:
    """Return the (CBOR array, raw payload or b"") of a message."""
    layout: _Layout = _BY_CLASS[type(message)]
    array = [layout.code]
    raw = b""
    for at in range(len(layout.names)):
        value = getattr(message, layout.names[at])
        if at != layout.payload_at:
            array.append(value)
        elif value is None:
            array.append(_ABSENT)
        elif value is NOP:
            array.append(_NOP)
        else:
            array.append(_BATCH)
            raw = value.data
    return dumps(array), raw


def decode(header: bytes, raw: bytes, n: int) -> Any:
    """Return the message in `header` (a CBOR array) and `raw`, for a cluster of `n` replicas.

    Returns None for an unknown hint. Raises ProtocolError with the wrong field for anything that `encode` does not
    produce. `n` is 0 for a message of another epoch: the result is then None unless it is the engine's own.
    """
    array = loads(header)
    if type(array) is not list or not array or type(array[0]) is not int:
        raise ProtocolError("a message is an array that begins with its code")
    code = array[0]
    if not n and code not in ENGINE_CODES:
        return None
    layout = _BY_CODE.get(code)
    if layout is not None:
        return _build(layout, array, raw, n)
    if code >= FIRST_HINT:
        return None
    raise ProtocolError(f"unknown message code {code}")


@cython.cfunc
def _build(layout: _Layout, array: list[Any], raw: bytes, n: int) -> Any:
    cls = layout.cls
    if len(array) != len(layout.names) + 1:
        raise ProtocolError(f"{cls.__name__} has {len(layout.names)} fields, not {len(array) - 1}")
    message = _allocate(cls)  # the generated constructor would take longer than all the checks
    has_batch: cython.bint = False
    for at in range(len(layout.names)):
        load = layout.loads[at]
        try:
            value = cython.cast(Integer, load).check(array[at + 1]) if type(load) is Integer else load(array[at + 1], n)
            if at == layout.payload_at:
                has_batch = value == _BATCH
                value = check_batch(raw) if has_batch else no_batch(cls, value)
        except ProtocolError as error:
            raise ProtocolError(f"{cls.__name__}.{layout.names[at]}: {error}") from None
        setattr(message, layout.names[at], value)
    if raw and not has_batch:
        raise ProtocolError(f"{cls.__name__} carries {len(raw)} trailing bytes that no field names")
    if layout.has_post_init:
        message.__post_init__()
    return message


@cache
def no_batch(cls: Any, tag: int) -> Any:
    """Return what stands in place of a batch. Raises ProtocolError unless the annotation of the field allows it."""
    annotation = str(cls.__dataclass_fields__["payload"].type)
    is_allowed = "Payload" in annotation or "Nop" in annotation if tag == _NOP else "None" in annotation
    if not is_allowed:
        raise ProtocolError(f"payload {('absent', 'NOP')[tag]} is not allowed here")
    return NOP if tag == _NOP else None
