"""`epaxos certs` with the CAs that `openssl` makes."""

import shutil
import subprocess
from pathlib import Path

import pytest

from epaxos import Config
from epaxos.cli.app import run
from epaxos.node.security.certificates import load
from tests.conftest import ClusterText

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")

EC = "ec -pkeyopt ec_paramgen_curve:P-384"
CA = "basicConstraints=critical,CA:true keyUsage=critical,keyCertSign"
NO_IDS = "subjectKeyIdentifier=none authorityKeyIdentifier=none"
REPLICA = "subjectAltName=critical,URI:epaxos://test/{},DNS:store.test extendedKeyUsage=serverAuth,clientAuth"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, cluster_text: ClusterText, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(cluster_text(1, extra='[tls]\ndir = "."\n'))


def openssl(line: str) -> str:
    return subprocess.run(["openssl", *line.split()], check=True, capture_output=True, text=True).stdout


def make(stem: str, extensions: str, issuer: str = "", key: str = EC, subject: str = "") -> None:
    """Write STEM.crt and STEM.key."""
    Path("extensions").write_text(extensions.replace(" ", "\n"))
    subject = subject or f"/O=Shop/CN={stem}"
    openssl(f"req -new -newkey {key} -nodes -keyout {stem}.key -subj {subject} -out request")
    signer = f"-CA {issuer}.crt -CAkey {issuer}.key" if issuer else f"-key {stem}.key"
    openssl(f"x509 -req -in request {signer} -days 500 -extfile extensions -out {stem}.crt")


def join(target: str, *sources: str) -> None:
    Path(target).write_text("".join(Path(each).read_text() for each in sources))


def files() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path().iterdir()}


def certs(line: str) -> int:
    return run(["certs", *line.split()])


@pytest.mark.parametrize(
    ("key", "extensions"),
    [("rsa:2048", ""), ("ed25519", ""), (EC, "subjectKeyIdentifier=c0:ff:ee"), (EC, NO_IDS)],
    ids=["RSA", "EdDSA", "another key identifier", "no key identifiers"],
)
@pytest.mark.thorough
def test_a_root_ca_signs(key: str, extensions: str) -> None:
    make("ca", f"{CA} {extensions}", key=key)
    before = files()
    assert [*map(certs, ("new", "add JP", "add web --client", "renew", "drop-old-ca"))] == [0] * 5
    assert before.items() <= files().items()
    openssl("verify -CAfile ca.crt -purpose sslserver replica-CA.crt replica-JP.crt")
    openssl("verify -CAfile ca.crt -purpose sslclient replica-CA.crt client.crt client-web.crt")


@pytest.mark.thorough
@pytest.mark.parametrize("trusted", ["root.crt", "root.crt issuing.crt", "issuing.crt"])
@pytest.mark.parametrize("extensions", ["", NO_IDS], ids=["key identifiers", "none"])
def test_an_intermediate_ca_renews_what_the_other_tool_has_issued(trusted: str, extensions: str) -> None:
    make("root", f"{CA} {extensions}")
    make("issuing", f"{CA} {extensions}", "root")
    make("replica-CA", REPLICA.format("CA"), "issuing", subject="/")
    make("replica-JP", REPLICA.format("JP"), "issuing")
    make("client", "subjectAltName=DNS:web.test", "issuing")
    join("ca.crt", *trusted.split())
    join("ca.key", "issuing.key")
    for name in (issued := ["client.crt", "replica-CA.crt", "replica-JP.crt"]):
        join(name, name, "issuing.crt")
    before = files()
    assert [*map(certs, ("renew", "drop-old-ca"))] == [0, 0]
    assert sorted(name for name, data in files().items() if name.endswith(".crt") and data != before[name]) == issued
    for name in ("CA", "JP"):
        load(Config.load("cluster.toml").tls, "test", name)
        openssl(f"verify -CAfile root.crt -untrusted replica-{name}.crt -verify_hostname store.test replica-{name}.crt")
    client = openssl("x509 -in client.crt -text")
    assert "web.test" in client and "localhost" not in client and "Server Auth" not in client
    assert "Shop" in openssl("x509 -in client.crt -noout -subject")


@pytest.mark.parametrize(
    ("trouble", "line", "error"),
    [
        ("constrained", "renew", "permitted subtree violation"),
        ("constrained", "add JP", "No certificate was changed"),
        ("encrypted", "renew", "without a passphrase"),
        ("one file", "renew --set tls.key=replica-CA.crt", "a file of its own"),
        ("", "new-ca", "would be lost"),
        ("two CAs", "drop-old-ca", "an old CA has signed"),
    ],
)
def test_a_refusal_changes_no_file(capsys: pytest.CaptureFixture[str], trouble: str, line: str, error: str) -> None:
    make("ca", CA + " nameConstraints=permitted;DNS:test" * (trouble == "constrained"))
    make("issuing", CA, "ca")
    make("replica-CA", REPLICA.format("CA"), "issuing")
    join("replica-CA.crt", "replica-CA.crt", "issuing.crt", *["replica-CA.key"] * (trouble == "one file"))
    if trouble == "encrypted":
        Path("ca.key").write_text(openssl("pkey -in ca.key -aes256 -passout pass:word"))
    elif trouble == "two CAs":
        make("next", CA)
        join("ca.crt", "ca.crt", "next.crt")
        join("ca.key", "next.key")
    load(Config.load("cluster.toml").tls, "test", "CA")
    before = files()
    assert certs(line) == 2 and error in capsys.readouterr().err
    assert files() == before
