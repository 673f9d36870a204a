"""`epaxos config new` for real hosts."""

from __future__ import annotations

import pytest

from epaxos import Config, cli


def test_each_host_counts_its_own_ports(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["config", "new", "CA=ca.test", "VA=fd00::1", "IR=[fd00::1]"]) == 0
    assert [f"{each.peer} {each.client} {each.http}" for each in Config.parse(capsys.readouterr().out).replicas] == [
        "ca.test:7400 ca.test:6379 ca.test:9400",
        "[fd00::1]:7400 [fd00::1]:6379 [fd00::1]:9400",
        "[fd00::1]:7401 [fd00::1]:6380 [fd00::1]:9401",
    ]


def test_containers_listen_elsewhere(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["config", "new", "CA=ca.test", "VA=va.test", "--listen", "0.0.0.0", "--http", "80"]) == 0
    own = Config.parse(capsys.readouterr().out).replica("VA")
    assert f"{own.peer_listen} {own.client_listen} {own.http}" == "0.0.0.0:7400 0.0.0.0:6379 0.0.0.0:80"


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("CA=ca.test VA", "write VA=HOST"),
        ("CA=ca.test:7400", "--peers"),
        ("CA=", "host"),
        ('C"A=ca.test', "letters"),
        ("CA=ca.test --http 6379", "another address"),
        ("CA=one.test VA=one.test --http 7401", "7401 is not free"),
        ("CA=0.0.0.0 VA=va.test", "--listen 0.0.0.0"),
    ],
)
def test_a_mistake_prints_no_file(words: str, why: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["config", "new", *words.split()]) == 2
    said = capsys.readouterr()
    assert not said.out
    assert why in said.err
