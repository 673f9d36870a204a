"""A plugin of pytest. Name it in `conftest.py`: `pytest_plugins = ["epaxos.testing.fixtures"]`."""

import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import cast

import pytest

from epaxos.node.config import Config
from epaxos.node.observe.logger import Log
from epaxos.objects.machine import CHANGING_READ_EVENT, ObjectMachine
from epaxos.objects.proxy import replica_of, replicate
from epaxos.objects.replicated import Replicated


class _Log(Log):
    """Keeps the events of reads that have changed the state. One replica cannot diverge, so no test would see them."""

    def __init__(self, faults: list[str]) -> None:
        super().__init__("test", ["test"])
        self._faults = faults

    def event(self, event: str, text: str = "", **fields: object) -> None:
        super().event(event, text, **fields)
        if event == CHANGING_READ_EVENT:
            self._faults.append(text)


@pytest.fixture
def serve_object() -> Iterator[Callable[[Callable[[], Replicated]], str]]:
    """Give a function that runs a new object of a class until the test ends, and returns its address for `connect`.

    The test fails at its end if a method that reads has changed the state.
    """
    faults: list[str] = []
    with ExitStack() as stack:

        def serve(cls: Callable[[], Replicated]) -> str:
            with socket.create_server(("127.0.0.1", 0)) as probe:
                address = f"127.0.0.1:{probe.getsockname()[1]}"
            text = f'cluster = "test"\n[[replica]]\nname = "test"\npeer = "127.0.0.1:0"\nclient = "{address}"'
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="epaxos-test-"))
            log = stack.enter_context(closing(_Log(faults)))
            handle = stack.enter_context(replicate(cls, Config.parse(text), "test", data=data, clients=True, log=log))
            cast(ObjectMachine, replica_of(handle)._replica.machine).outliner.is_thorough = True
            return address

        yield serve
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
