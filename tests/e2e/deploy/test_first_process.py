"""SIGTERM at a replica that is process 1, as in a container. The kernel drops the signals that it does not handle."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import ENTRYPOINT, IN_NAMESPACES, OUTSIDE, first_process, open_hosts

pytestmark = IN_NAMESPACES

BOX = ("unshare", "--pid", "--fork", "--kill-child")
ENDED = 128 + signal.SIGTERM


@pytest.mark.parametrize("command", ["replica", "run epaxos:SqliteMachine"])
@pytest.mark.parametrize("moment", ["interpreter", "configuration", "peers"])
def test_it_ends_while_it_waits_for(moment: str, command: str, cluster_text, tmp_path: Path) -> None:
    """Each moment but the last reads a pipe. Only the first needs the image's entry point."""
    os.mkfifo(pipe := tmp_path / "pipe")
    (tmp_path / "cluster.toml").write_text(cluster_text(3))
    (tmp_path / "sitecustomize.py").write_text("open('pipe').read()")
    program = ["env", "PYTHONPATH=.", *ENTRYPOINT] if moment == "interpreter" else ["epaxos"]
    config = "pipe" if moment == "configuration" else "cluster.toml"
    with open_hosts(tmp_path) as hosts:
        words = [*program, *command.split(), "CA", "--data", "ca", "--config", config]
        process = hosts.spawn(OUTSIDE, words, box=BOX, stderr=subprocess.PIPE)
        if moment == "peers":
            assert any("peer_unreachable" in line for line in process.stderr)
            os.kill(first_process(process), signal.SIGTERM)
        else:
            with pipe.open("w"):
                os.kill(first_process(process), signal.SIGTERM)
        assert process.wait(WITHIN_S) == (0 if moment == "peers" else ENDED)
