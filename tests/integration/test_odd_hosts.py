"""A replica on a host whose installation changes, or whose locale is not UTF-8."""

import subprocess
import sys

import pytest

from epaxos.bench.harness.ports import free_ports

UNINSTALLED = """
import sys, epaxos
with epaxos.open_replica(epaxos.Config.load("cluster.toml"), "CA", data="ca") as replica:
    for name, module in list(sys.modules.items()):
        if name.startswith("epaxos"):
            vars(module).get("__path__", []).clear()
    for protocol in "raft", "paxos", "vr", "zab":
        replica.switch_protocol(protocol)
        replica.propose(b"command")
        replica.status()
"""


@pytest.fixture
def config(cluster_text, tmp_path):
    (path := tmp_path / "cluster.toml").write_text(cluster_text(1, ports=free_ports(2)))
    return path


def test_protocol_switch_works_after_the_package_is_removed(config):
    subprocess.run([sys.executable, "-c", UNINSTALLED], cwd=config.parent, check=True, timeout=120)
