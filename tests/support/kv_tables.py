"""The tables of keys and of their expiry times, compiled and pure."""

import importlib
import importlib.util
from typing import Any

import pytest

from epaxos.kv.keyspace.expires import Expires
from epaxos.kv.keyspace.table import PyTable

Tables = tuple[Any, Any]
"""The keys with their values, and their ends."""


def pure() -> Tables:
    return PyTable(), Expires()


def compiled() -> Tables:
    module = importlib.import_module("epaxos._ext.kv")
    values = module.Table()
    return values, module.Expires(values)


VERSIONS = [pytest.param(pure, id="pure")]
if importlib.util.find_spec("epaxos._ext.kv"):
    VERSIONS.append(pytest.param(compiled, id="compiled"))
both = pytest.mark.parametrize("make", VERSIONS)
