"""A plugin of pytest. Name it in `conftest.py`: `pytest_plugins = ["epaxos.testing.fixtures"]`."""

from __future__ import annotations

import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from epaxos.config import Config
from epaxos.embedding.encoding.foresight import unsaveable
from epaxos.embedding.proxy import replicate
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import schema_of


@pytest.fixture
def serve_object() -> Iterator[Callable[[Callable[[], Replicated]], str]]:
    """Give a function that runs a new object of a class until the test ends, and returns its address for `connect`."""
    with ExitStack() as stack:

        def serve(cls: Callable[[], Replicated]) -> str:
            if why := unsaveable(schema_of(cls)):
                raise TypeError(why)
            with socket.create_server(("127.0.0.1", 0)) as probe:
                address = f"127.0.0.1:{probe.getsockname()[1]}"
            text = f'cluster = "test"\n[[replica]]\nname = "test"\npeer = "127.0.0.1:0"\nclient = "{address}"'
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="epaxos-test-"))
            stack.enter_context(replicate(cls, Config.parse(text), "test", data=data, clients=True))
            return address

        yield serve
