"""Descriptors of processes work with every build of Python, also with those that lack the functions for them."""

import os
import select
import signal
import subprocess

import pytest

from epaxos.runtime.terminal.pidfd import pidfd_open, pidfd_send_signal
from tests.conftest import WITHIN_S


@pytest.fixture(params=[False, True], ids=["python", "system-call"], autouse=True)
def lacking(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once with what this Python has, and once as if it had neither function."""
    if request.param:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_a_descriptor_takes_signals_and_tells_the_end() -> None:
    with subprocess.Popen(["sleep", "1000"]) as process:
        descriptor = pidfd_open(process.pid)
        try:
            assert not os.get_inheritable(descriptor)
            assert select.select([descriptor], [], [], 0)[0] == []
            pidfd_send_signal(descriptor, signal.SIGTERM)
            assert select.select([descriptor], [], [], WITHIN_S)[0] == [descriptor]
            assert process.wait() == -signal.SIGTERM
            with pytest.raises(ProcessLookupError):
                pidfd_send_signal(descriptor, signal.SIGTERM)
        finally:
            process.kill()
            os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
