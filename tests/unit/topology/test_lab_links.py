"""How the command line names the links of a lab."""

from itertools import permutations

import pytest

from epaxos.errors import ConfigError
from epaxos.topology.lab import Lab, user_mode_linux
from epaxos.topology.lab.state import State

SITES = ("us-east-1", "eu-west-1", "a", "a-b", "b-c", "c")
LAB = Lab(
    State(name="lab", backend="tun", matrix="m", sites=SITES, lengths_us=dict.fromkeys(permutations(SITES, 2), 1))
)


def test_names_may_contain_hyphens() -> None:
    assert LAB.directions("us-east-1>eu-west-1") == [("us-east-1", "eu-west-1")]
    assert LAB.directions("us-east-1-eu-west-1") == [("us-east-1", "eu-west-1"), ("eu-west-1", "us-east-1")]


@pytest.mark.parametrize(
    ("way", "why"),
    [("a-b-c", "several links"), ("a>us-east-2", "no site 'us-east-2'"), ("a-a", "not a link"), ("a", "not a link")],
)
def test_an_unclear_link_is_refused(way: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        LAB.directions(way)


def test_a_machine_that_could_not_load_netem_names_the_package(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    monkeypatch.setattr(user_mode_linux, "check", lambda: None)
    monkeypatch.setattr(user_mode_linux, "_path", lambda: str(tmp_path))
    with pytest.raises(ConfigError, match="apt-get install kmod"):
        user_mode_linux.run(["true"])
