"""A replica on a host whose installation changes, or whose locale is not UTF-8."""

import io
import os
import subprocess
import sys

import pytest

import epaxos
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


class Guests(epaxos.Replicated):
    @epaxos.writes
    def greet(self, name: str) -> None:
        print(name, flush=True)


@pytest.mark.parametrize(("encoding", "errors"), [("latin-1", "strict"), ("ascii", "surrogateescape")])
def test_print_in_a_write_escapes_what_stdout_cannot_encode(encoding, errors, config, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(printed := io.BytesIO(), encoding, errors))
    with epaxos.replicate(Guests, config, "CA", data=tmp_path / "ca") as guests:
        guests.greet("Łukasz")
    assert printed.getvalue().startswith(rb"\u0141ukasz")


def test_print_is_unchanged_outside_of_writes(config, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(printed := io.BytesIO(), "ascii", "surrogateescape"))
    with epaxos.replicate(Guests, config, "CA", data=tmp_path / "ca"):
        print("caf\udce9", end="", flush=True)
    assert printed.getvalue() == b"caf\xe9"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse such a name")
def test_data_directory_may_have_a_name_that_the_locale_cannot_decode(config, tmp_path):
    for count in 1, 2:
        with epaxos.replicate(epaxos.ReplicatedCounter, config, "CA", data=tmp_path / os.fsdecode(b"\xe9")) as counter:
            assert counter.add() == count
