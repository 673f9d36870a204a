"""`epaxos config new` for real hosts."""

from contextlib import redirect_stdout
from pathlib import Path

import pytest

from epaxos import Config, cli
from epaxos.runtime.terminal.console import Console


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
    ("words", "is_closed"),
    [
        ("CA=10.0.0.1 VA=127.0.0.1", True),
        ("CA=ca.test --listen 127.0.0.1", True),
        ("CA VA --listen *", True),
        ("CA VA", False),
        ("CA=localhost VA=::1", False),
        ("CA=ca.test --tls", False),
    ],
)
def test_config_new_draws_secrets_beyond_the_loopback_and_makes_their_file_private(
    words: str, is_closed: bool, tmp_path: Path
) -> None:
    drawn = set()
    for path in tmp_path / "one.toml", tmp_path / "two.toml":
        with path.open("w") as file, redirect_stdout(file):
            path.chmod(0o644)
            assert cli.run(["config", "new", *words.split()]) == 0
        config = Config.load(path)
        drawn |= {config.password, config.peer_key and config.peer_key.value} - {None}
        assert path.stat().st_mode & 0o777 == (0o600 if is_closed else 0o644)
    assert [len(each) for each in drawn] == [64] * 4 * is_closed


@pytest.mark.parametrize(
    ("line", "mode"),
    [
        ("next_password='a'", 0o600),
        ('login = { user = "a", "password" = "b" }', 0o600),
        ('# secret = "old"', 0o600),
        ('password = { file = "password" }', 0o644),
    ],
)
def test_printed_configuration_is_private_with_a_secret_in_any_form(line: str, mode: int, tmp_path: Path) -> None:
    with (path := tmp_path / "cluster.toml").open("w") as file, redirect_stdout(file):
        path.chmod(0o644)
        Console(True).configuration({"config": line}, line)
    assert path.stat().st_mode & 0o777 == mode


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
