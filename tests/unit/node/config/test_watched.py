"""The comparison of a replica's files with the users and passwords that it uses."""

import os
from pathlib import Path

import pytest

from epaxos.node.config import Config
from epaxos.node.config.watched import WatchedFile
from epaxos.node.security.users import Users

TEXT = """cluster = "shop"
password = { file = "password" }
secret = { file = "secret" }
[[replica]]
name = "CA"
peer = "127.0.0.1:1"
client = "127.0.0.1:2"
[[user]]
name = "shop"
role = "write"
password = { file = "shop" }
prefixes = ["a", "b"]
"""


@pytest.fixture
def difference(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"cluster.toml": TEXT, "password": "one", "secret": "two", "shop": "three"}.items():
        Path(name).write_text(text)
    used, watched = Config.load("cluster.toml"), WatchedFile("cluster.toml", ())
    Users(used.password, used.users)
    assert watched.difference(used) == ""
    return lambda: watched.difference(used)


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("password", "new", "users: default"),
        ("shop", "new", "users: shop"),
        ("shop", "", "must hold a secret"),
        ("cluster.toml", 'next_password = "new"\n' + TEXT, "users: default"),
        ("cluster.toml", TEXT + 'next_password = { file = "late" }', "users: shop"),
        ("cluster.toml", TEXT.partition("[[user]]")[0], "users: shop"),
        ("cluster.toml", TEXT.replace('name = "shop"', 'name = "cart"'), "users: shop cart"),
        ("cluster.toml", TEXT.replace("write", "read"), "users: shop"),
        ("cluster.toml", TEXT.replace(', "b"', ""), "users: shop"),
        ("cluster.toml", TEXT + "[[user", "invalid"),
        ("cluster.toml", TEXT + "[limits]\nwindow = 0x" + "f" * 5_000, "invalid"),
    ],
    ids=range(11),
)
def test_a_change_is_named_until_it_is_undone(difference, name: str, text: str, said: str) -> None:
    before = Path(name).read_text()
    Path(name).write_text(text)
    assert said in difference() and said in difference()
    Path(name).write_text(before)
    assert difference() == ""


def test_the_same_logins_in_other_words_are_not_a_difference(difference) -> None:
    Path("password").write_text("one\n")
    text = TEXT.replace('{ file = "shop" }', '"three"').replace('"a", "b"', '"b", "a"')
    Path("cluster.toml").write_text(text + "[limits]\nwindow = 7")
    assert difference() == ""


@pytest.mark.parametrize("name", ["cluster.toml", "password", "secret", "shop"])
def test_a_missing_file_and_a_pipe_are_left_alone(difference, name: str) -> None:
    Path(name).unlink()
    assert difference() == ""
    os.mkfifo(name)  # reading it would block
    assert difference() == ""
    if name != "cluster.toml":
        Path("cluster.toml").write_text(TEXT.replace("write", "read"))
        assert difference().endswith("users: shop. SIGHUP loads it")
