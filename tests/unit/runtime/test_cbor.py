"""CBOR from peers: one form for every value, and both versions agree on what is none."""

import importlib

import cbor2
import pytest
from hypothesis import given, strategies as st

from epaxos.errors import ProtocolError
from epaxos.ids import InstanceId
from epaxos.runtime import cbor
from epaxos.runtime.accel import FORCED_PURE

VERSIONS = [pytest.param(cbor.py_dumps, cbor.py_loads, id="pure")]
if not FORCED_PURE:
    compiled = importlib.import_module("epaxos._ext.cbor")
    VERSIONS.append(pytest.param(compiled.dumps, compiled.loads, id="compiled"))
both = pytest.mark.parametrize(("dumps", "loads"), VERSIONS)

PLAIN = st.none() | st.booleans() | st.integers(-(1 << 64), (1 << 64) - 1) | st.binary(max_size=300) | st.floats()
VALUES = st.recursive(PLAIN | st.text(max_size=30), lambda inner: st.lists(inner, max_size=30), max_leaves=60)


def outcome(loads, data):
    """Return the value with the types in it, or that there is none. NaN is not equal to itself, its text is."""
    try:
        return repr(loads(data))
    except ProtocolError:
        return "refused"


@both
@pytest.mark.parametrize("edge", [0, 23, 24, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, (1 << 63) - 1, 1 << 63])
def test_integers_have_their_shortest_form(dumps, loads, edge):
    for value in (edge, -edge, -1 - edge):
        assert dumps(value) == cbor2.dumps(value)
        assert loads(dumps([value])) == [value]


@both
def test_a_tuple_with_names_is_an_array(dumps, loads):
    assert loads(dumps((InstanceId(1, 2, 0), b"raw", None, True))) == [[1, 2, 0], b"raw", None, True]


@pytest.mark.skipif(FORCED_PURE, reason="there is one version")
@given(VALUES)
def test_the_versions_write_the_same(value):
    assert compiled.dumps(value) == cbor.py_dumps(value)
    assert outcome(compiled.loads, cbor.py_dumps(value)) == outcome(cbor.py_loads, cbor.py_dumps(value))


@pytest.mark.skipif(FORCED_PURE, reason="there is one version")
@given(VALUES, st.integers(0, 400), st.binary(max_size=2), st.integers(0, 2))
def test_the_versions_read_the_same(value, at, other, cut):
    data = cbor.py_dumps(value)
    damaged = data[:at] + other + data[at + cut :]
    assert outcome(compiled.loads, damaged) == outcome(cbor.py_loads, damaged)


@both
@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x18\x17",  # 23 in two bytes
        b"\x9f\x01\xff",  # an array without a length
        b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff",  # one of 2^64 items
        b"\x5a\xff\xff\xff\xff",  # a string that is not there
        b"\x81" * 50 + b"\x01",  # too deep
        b"\x01\x01",  # two values
        b"\xc1\x01",  # a date
    ],
)
def test_anything_else_is_refused(dumps, loads, data):
    with pytest.raises(ProtocolError, match="not CBOR"):
        loads(data)
