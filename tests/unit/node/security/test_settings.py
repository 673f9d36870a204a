"""Secrets, users and certificates as files: what is taken, and what an error says."""

import json
import os
import time
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from epaxos import Client, Config, ConfigError
from epaxos.cli.app import run
from epaxos.client.access import Login
from epaxos.node.config.security import Secret
from epaxos.node.security.certificates import load
from epaxos.node.security.users import Users, needs_admin
from tests.conftest import ClusterText, MakeConfig
from tests.support.certificates import corrupt, secured

USER = '[[user]]\nname = "app"\nrole = "write"\npassword = "98765"\n'


def test_secrets_come_from_files_and_variables(
    tmp_path: Path, cluster_text: ClusterText, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "word").write_bytes(b"98765\r\n")
    monkeypatch.setenv("KEY", "hash")
    other = '[[user]]\nname = "other"\nrole = "read"\npassword = { file = "absent" }\n'
    head = 'password = { file = "word" }\nsecret = { env = "KEY" }\n'
    (tmp_path / "c.toml").write_text(head + cluster_text(extra=USER + other))
    config = Config.load(tmp_path / "c.toml")
    assert (config.password, config.secret) == (b"98765", Config.parse('secret = "hash"\n' + cluster_text()).secret)
    Client(config, user="app")  # it reads no other password
    assert "98765" not in repr(config)
    with pytest.raises(ConfigError, match=r"cannot read the secret in .*absent"):
        Users(None, config.users)
    with pytest.raises(ConfigError, match="no password for user ap:"):
        Client(config, user="ap")
    monkeypatch.setenv("EPAXOS_USER", "app:98765")
    with pytest.raises(ConfigError, match="no password for user app: check"):
        Client(Config.parse(cluster_text()))
    monkeypatch.setenv("KEY", "")
    with pytest.raises(ConfigError, match="variable KEY must hold a secret"):
        Config.load(tmp_path / "c.toml")


@pytest.mark.parametrize(
    ("extra", "error"),
    [
        (USER * 2, "must be unique"),
        (USER.replace("write", "root"), "one of: read, write, admin"),
        (USER.replace('"98765"', "98765"), "user.password"),
        (USER.replace("[[user]]", "[user]"), r"written as \[\[user"),
        (USER + "prefixes = []", "1 to 64 strings"),
        (USER + 'prefixes = "a:"', "1 to 64 strings"),
        (USER + 'prefixes = [""]', "1 to 256 bytes"),
        (USER + 'prefixes = ["a:*"]', "final '[*]'"),
        (USER + 'prefix = ["a:"]', "did you mean user.prefixes"),
        (USER.replace("write", "admin") + 'prefixes = ["a"]', "absent for an admin"),
        ("[tls]\npeers = true", "one of: required, optional, off"),
        ("[tls]\ndir = 1", "must be a string"),
        ("login.password=98765", "--set login.password=…"),
        ("login.passwd=98765", "did you mean login.password"),
        ("login.pwd=98765", "unknown key login.pwd"),
        ("peer_key=98765-short", "at least 32 random characters"),
        ("next_peer_key=98765" + "k" * 32, "absent without a `peer_key`"),
        ("peerkey=98765", "did you mean peer_key"),
        ("trusted_network=yes", "true or false"),
        ("pasword=98765", "did you mean password"),
        ("password:98765", "--set password…: expected key=value"),
        ("password 98765==", "expected key=value"),
        ('login={user="app",password="98765"}', "--set login=…"),
        ("login.user=app:98765", 'login.user = "app:…"'),
        ("replica.CA.client=app:98765@ca:6379", "without a scheme, a user or a password"),
        ("replica.CA.client=redis://ca:6379?db=0&password=98765", "without a scheme"),
        ("tls.key=-----BEGIN PRIVATE KEY----- 98765", "not its content"),
        ('[[replica]]\nname = "X"\npeer = "x:1"\nclient = "rediss://app:98765@x:2"', "without a scheme"),
        ('[[tls]]\npassword = "98765"', r"tls = \[{…}\]: must be a table"),
        (USER.replace('"app"', '"app:98765"'), "1 to 64 letters"),
    ],
)
def test_wrong_settings_are_explained_without_the_secret(cluster_text: ClusterText, extra: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error) as caught:
        Config.parse(cluster_text(extra=extra)) if "\n" in extra else Config.parse(cluster_text(), overrides=[extra])
    assert "98765" not in str(caught.value)


@pytest.mark.parametrize("url", ["rediss://app:98765@ca:6379/0", "redis://:9@8/98765@ca", "redis://ca?password=98765"])
def test_a_redis_url_in_the_wrong_place_is_repeated_without_its_password(
    tmp_path: Path, cluster_text: ClusterText, capsys: pytest.CaptureFixture[str], url: str
) -> None:
    (file := tmp_path / "cluster.toml").write_text(cluster_text())
    for arguments in ([Path(url)], [file, url]):
        with pytest.raises(ConfigError, match="…") as caught:
            Client(*arguments)
        assert "98765" not in repr(caught.value)
    for line in (
        f"status --config {url}",
        f"status --endpoint {url},",
        f"status --wait {url}",
        f"certs new --host {url}",
        url,
    ):
        assert run([*line.split(), "--json"]) == 2
        assert "98765" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("overrides", "is_open"),
    [
        ("", False),
        ("replica.CA.client_listen=*:6379", True),
        ("replica.CA.client=ca.example:6379 tls.clients=required", True),
        ("replica.CA.client=ca.example:6379 tls.clients=mutual", False),
        ("replica.CA.client=ca.example:6379 password=word", False),
        ("replica.CA.peer=ca.example:7400 password=word", True),
        (f"replica.CA.peer=ca.example:7400 peer_key={'k' * 32}", False),
        ("replica.CA.peer=ca.example:7400 tls.peers=optional", False),
        ("replica.CA.peer=ca.example:7400 replica.CA.peer_listen=localhost:7400", False),
        ("replica.CA.peer_listen=*:7400 replica.CA.client_listen=*:6379 trusted_network=true", False),
    ],
)
def test_config_check_names_an_open_door(
    tmp_path: Path, cluster_text: ClusterText, capsys: pytest.CaptureFixture[str], overrides: str, is_open: bool
) -> None:
    (file := tmp_path / "cluster.toml").write_text(cluster_text())
    assert run(["config", "check", str(file), *(f"--set={each}" for each in overrides.split())]) == 0
    assert ("whoever reaches" in capsys.readouterr().err) == is_open


def test_peer_key_in_a_file_is_read_and_checked_only_where_it_is_used(
    tmp_path: Path, cluster_text: ClusterText, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "cluster.toml").write_text('peer_key = { file = "key" }\n' + cluster_text())
    Config.load(file)
    with pytest.raises(ConfigError, match=r"cannot read the secret.*Without that line in its file"):
        Client(file)
    for length, code in (31, 2), (32, 0):
        (tmp_path / "key").write_text("k" * length + "\n")
        assert run(["config", "check", str(file), "--as", "CA"]) == code
        assert ("at least 32" in capsys.readouterr().err) == bool(code)


@pytest.mark.parametrize(("text", "is_padded"), [("{} \n", True), ("\t{}", True), ("{0} {0}\r\n", False)])
@pytest.mark.parametrize(
    "setting",
    [
        "secret = FILE",
        "peer_key = FILE",
        'password = "a"\nnext_password = FILE',
        "login = { password = FILE }",
        'user = [{ name = "a", role = "read", password = FILE }]',
    ],
)
def test_config_check_names_a_secret_with_white_space_at_an_end(
    tmp_path, cluster_text, capsys, setting, text, is_padded
):
    (file := tmp_path / "cluster.toml").write_text(setting.replace("FILE", '{ file = "word" }') + "\n" + cluster_text())
    (tmp_path / "word").write_text(text.format("4711" * 8))
    assert run(["config", "check", str(file)]) == 0
    said = capsys.readouterr().err
    assert ("white space" in said) == is_padded
    assert "47114711" not in said


def test_a_password_in_a_pipe_is_read_once(cluster_text: ClusterText) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"98765\n")
    os.close(writing)
    login = Login(Config.parse(f'password = {{ file = "/dev/fd/{reading}" }}\n' + cluster_text()))
    os.close(reading)
    with Path(__file__).open():  # it gets the number of the pipe
        assert login.credentials().greeting().endswith(b"\r\n98765\r\n")


def test_a_new_subcommand_is_for_admins() -> None:
    lines = (b"EPAXOS new", b"epaxos members add JP", b"Epaxos Members")
    assert [needs_admin(line.split()) for line in lines] == [True, True, False]


@pytest.mark.parametrize(
    ("how", "error"),
    [
        ("expired", "has expired"),
        ("foreign", "not signed by a trusted CA"),
        ("another's", "is that of CA"),
        ("other case", "is that of va"),
        ("other cluster", "URI:epaxos://test/VA"),
        ("client's", "certificate purpose"),
        ("wrong key", "the key does not match"),
        ("cut", "as PEM"),
        ("missing", "No such file"),
    ],
)
def test_unusable_files_are_named_with_the_cause(make_config: MakeConfig, tmp_path: Path, how: str, error: str) -> None:
    config = secured(make_config(), tmp_path)
    corrupt(config, "VA", how)
    with pytest.raises(ConfigError, match=f"replica-VA.*{error}"):
        load(config.tls, "test", "VA")


def test_a_key_with_a_passphrase_causes_no_prompt(make_config: MakeConfig, tmp_path: Path) -> None:
    tls = secured(make_config(), tmp_path).tls
    key = serialization.load_pem_private_key(tls.pair("VA")[1].read_bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
    tls.pair("VA")[1].write_bytes(key.private_bytes(*form))
    with pytest.raises(ConfigError, match="the key is encrypted"):
        load(tls, "test", "VA")


def test_the_life_of_a_ca(tmp_path: Path, cluster_text: ClusterText, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "cluster.toml").write_text(cluster_text(extra="[tls]\n"))
    tls = Config.load(file).tls

    def certs(line: str) -> int:
        capsys.readouterr()
        return run(["certs", *line.split(), "--config", str(file), "--json"])

    assert [*map(certs, ("renew", "new", "add JP --host jp.test", "add web --client", "new-ca"))] == [2, 0, 0, 0, 0]
    before = {path: path.read_bytes() for path in tls.dir.iterdir()}
    assert {*map(certs, ("new", "add JP", "add ../x", "add X --host a/b", "drop-old-ca"))} == {2}
    assert before == {path: path.read_bytes() for path in tls.dir.iterdir()}
    assert [*map(certs, ("renew --days 10", "drop-old-ca"))] == [0, 0]
    found = {each["name"]: each for each in json.loads(capsys.readouterr().out)}
    assert len(found) == 7 and len({each["issuer"] for each in found.values()}) == 1
    assert "jp.test" in found["JP"]["hosts"]
    assert round((load(tls, "test", "JP").expires_at_s - time.time()) / 86_400) == 10
    assert {path.stat().st_mode & 0o777 for path in tls.dir.glob("*.key")} == {0o600}


def test_a_password_file_may_come_from_windows(tmp_path: Path) -> None:
    (file := tmp_path / "word").write_text("98765\r\n", encoding="utf-8-sig")
    assert Secret(file=file).value == b"98765"
    file.write_text("98765\r\n", encoding="utf-16")
    with pytest.raises(ConfigError, match="Save it as UTF-8"):
        _ = Secret(file=file).value


def test_commands_find_unusable_files_before_a_restart(
    tmp_path: Path, cluster_text: ClusterText, capsys: pytest.CaptureFixture[str]
) -> None:
    user = USER.replace('"98765"', '{ file = "word" }')
    (file := tmp_path / "cluster.toml").write_text(cluster_text(3, extra=f"[tls]\n{user}"))
    config = secured(Config.load(file), tmp_path)
    corrupt(config, "VA", "expired")
    corrupt(config, "IR", "foreign")

    def check(line: str, code: int, text: str) -> None:
        assert run([*line.split(), str(file)]) == code
        assert text in "".join(capsys.readouterr())

    check("config check", 0, "not checked")
    check("config check --as CA", 2, "cannot read the secret")
    (tmp_path / "word").write_text("98765")
    check("config check --as CA", 0, "CA can load them")
    check("config check --as VA", 2, "has expired")
    check("config check --as XY", 2, "XY")
    check("certs show --config", 0, "replica-VA.crt has expired")
    check("certs renew --config", 0, "replica-IR.crt is of no trusted CA")
    (config.tls.dir / "ca.key").unlink()
    check("certs renew --config", 2, "run this where")
