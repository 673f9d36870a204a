"""Runs a test with the vector code of the compiled hashes, and with what processors without it run."""

import importlib
import importlib.util
from collections.abc import Iterator

import pytest


@pytest.fixture(params=["vectors", "portable"])
def processor(request: pytest.FixtureRequest) -> Iterator[None]:
    names = [name for name in ("epaxos._ext.order", "epaxos._ext.saved") if importlib.util.find_spec(name)]
    modules = [importlib.import_module(name) for name in names]
    if request.param == "portable":
        assert not any([module.use_vectors(False) for module in modules])  # noqa: C419  # each must be called
    yield
    for module in modules:
        module.use_vectors(True)
