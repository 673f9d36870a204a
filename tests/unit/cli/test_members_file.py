"""The file that `epaxos members --toml` prints is valid, and right for each machine."""

from pathlib import Path
from typing import Any

import pytest

from epaxos.cli.members import current_tables
from epaxos.errors import ConfigError
from epaxos.node.config import Address, Config
from epaxos.node.config.writing import replica_tables, rewritten
from epaxos.quorums import MAX_REPLICAS

OLD = """\
cluster = "shop"
replica = [
  { name = "CA", peer = "ca:1", client = "ca:2", http = "ca:3" },
  { name = "VA", peer = "va:1", client = "va:2", peer_listen = "10.0.0.2:1" },
  { name = "SG", peer = "sg:1", client = "sg:2", read_replica = true },
]
leader.preferred = "VA"
"""


def row(name: str, role: str = "voter", host: str = "", **more: Any) -> dict[str, Any]:
    host = host or name.lower()
    return {"name": name, "role": role, "peer": f"{host}:1", "client": f"{host}:2", **more}


def printed(folder: Path, *rows: dict[str, Any]) -> tuple[Config, str]:
    (path := folder / "cluster.toml").write_text(OLD)
    tables, warnings = current_tables(rows, replica_tables(path))
    return Config.parse(rewritten(path, tables)), "\n".join(warnings)


def test_nothing_changes_while_the_members_stay(tmp_path: Path) -> None:
    assert printed(tmp_path, row("CA", listen={}), row("VA")) == (Config.parse(OLD), "")


def test_a_moved_or_new_replica_gets_the_listen_addresses_of_its_machine(tmp_path: Path) -> None:
    moved, new = row("VA", host="new", listen={"http": "new:3"}), row("OR", listen={"peer_listen": "0.0.0.0:1"})
    config, warnings = printed(tmp_path, row("CA"), moved, new)
    assert (config.replica("VA").peer_listen, config.replica("VA").http, warnings) == (None, Address("new", 3), "")
    assert config.replica("OR").peer_listen == Address("0.0.0.0", 1)


def test_an_earlier_release_that_has_moved_loses_its_old_listen_address(tmp_path: Path) -> None:
    config, warnings = printed(tmp_path, row("CA"), row("VA", host="new"))
    assert config.replica("VA").peer_listen is None
    assert "VA has moved, and did not tell its peer_listen" in warnings


def test_the_key_of_a_read_replica_follows_its_role(tmp_path: Path) -> None:
    config, _ = printed(tmp_path, row("CA"), row("SG"), row("VA", "read replica"))
    assert (config.voters, config.names, config.preferred) == (("CA", "SG"), ("CA", "SG", "VA"), None)


def test_each_table_that_is_left_out_is_named(tmp_path: Path) -> None:
    config, warnings = printed(tmp_path, row("CA"), row("OR", host="sg"), row("JP", "learner", host="ca"))
    assert config.names == ("CA", "OR")
    assert [line.partition(" is left out")[0] for line in warnings.splitlines()] == ["the learner JP", "VA", "SG"]


def test_a_learner_is_left_out_of_a_file_that_has_the_most_voters_allowed(tmp_path: Path) -> None:
    config, warnings = printed(tmp_path, *(row(f"R{at}") for at in range(MAX_REPLICAS)), row("CA", "learner"))
    assert config.n == MAX_REPLICAS + 1 and "the learner CA is left out" in warnings


def test_two_voters_at_one_address_give_no_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"OR: VA has its address va:1 too.*members remove"):
        printed(tmp_path, row("CA"), row("VA"), row("OR", host="va"))


COMMENTED = """\
# The shop.
cluster = "shop"  # never change it

[[replica]]
name = "CA"  # California
peer = "ca:1"
client = "ca:2"

[[replica]]
name = "VA"
peer = "va:1"  # behind the firewall
client = "va:2"

[leader]
preferred = "CA"

[limits]
connections = 500  # the host is small"""


def test_rewritten_changes_nothing_that_stays(tmp_path: Path) -> None:
    (path := tmp_path / "cluster.toml").write_text(COMMENTED)
    assert rewritten(path, replica_tables(path), cluster="shop") == COMMENTED + "\n"


@pytest.mark.parametrize("names", [("VA", "CA"), ("VA", "OR"), ("OR", "CA", "VA"), ("OR",)])
@pytest.mark.parametrize("text", [COMMENTED, COMMENTED.partition("\n\n[leader]")[0]])
def test_rewritten_keeps_the_comments_of_what_stays(tmp_path: Path, text: str, names: tuple[str, ...]) -> None:
    (path := tmp_path / "cluster.toml").write_text(text)
    tables, _ = current_tables([row(name) for name in names], replica_tables(path))
    new = rewritten(path, tables, cluster_id="1234", protocol="raft")
    config = Config.parse(new)
    assert (config.names, config.cluster_id, config.protocol) == (names, "1234", "raft")
    assert config.limits == Config.parse(text).limits
    assert new.startswith('# The shop.\ncluster = "shop"  # never change it\n')
    assert ("# California" in new, "# behind the firewall" in new) == ("CA" in names, "VA" in names)
