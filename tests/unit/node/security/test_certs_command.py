"""`epaxos certs` passes on its options, loses no key, and gives no certificate more rights than were asked for."""

import json
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from epaxos.cli.app import run
from epaxos.node.security import authority
from tests.conftest import ClusterText

Certs = Callable[..., Any]


@pytest.fixture
def certs(
    tmp_path: Path, cluster_text: ClusterText, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Certs:
    """Runs a subcommand in the folder of the certificates, checks its exit code, and returns its output."""

    def call(line: str, code: int = 0) -> Any:
        found, said = run(["certs", *line.split(), "--json"]), capsys.readouterr()
        assert found == code, said.err
        return said

    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(cluster_text(1, extra='[tls]\ndir = "."\n'))
    return call


def files() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path().iterdir()}


def rights(stem: str) -> tuple[int, bool, bool]:
    """Return the days that a certificate has left, whether it names a member, and whether a server may show it."""
    found = x509.load_pem_x509_certificate(Path(f"{stem}.crt").read_bytes())
    assert not found.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert found.not_valid_before_utc < datetime.now(UTC) - timedelta(minutes=30), "clocks differ"
    uses = found.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    days = round((found.not_valid_after_utc - datetime.now(UTC)) / timedelta(days=1))
    return days, "epaxos://" in str(found.extensions), ExtendedKeyUsageOID.SERVER_AUTH in uses


def test_each_certificate_has_the_days_hosts_and_rights_that_were_asked_for(certs: Certs) -> None:
    stems = "replica-CA", "client", "replica-JP", "client-web"
    for line in "new --days 5 --host one.test", "add JP --days 6 --host two.test", "add web --client --days 7":
        certs(line)
    assert [*map(rights, stems)] == [(5, True, True), (5, False, False), (6, True, True), (7, False, False)]
    before = files()
    hosts = {each["name"]: each["hosts"] for each in json.loads(certs("renew --days 8 --host three.test").out)}
    assert [*map(rights, stems)] == [(8, True, True), (8, False, False)] * 2
    assert {"one.test", "three.test"} <= {*hosts["CA"]} and {"two.test", "three.test"} <= {*hosts["JP"]}
    assert {name for name, data in files().items() if data == before[name]} == {"ca.crt", "ca.key", "cluster.toml"}


@pytest.mark.parametrize("left", ["ca.crt", "ca.key", "replica-CA.key", "client.crt"])
def test_no_file_that_is_left_is_overwritten(certs: Certs, left: str) -> None:
    certs("new")
    for name in files().keys() - {left, "cluster.toml"}:
        Path(name).unlink()
    before = files()
    certs("new", 2)
    assert files() == before


def test_a_file_is_synced_before_it_replaces_the_old_one_and_keeps_its_mode(certs: Certs) -> None:
    def sync(file: Any) -> None:
        found = os.fstat(file if isinstance(file, int) else file.fileno())
        synced.append((found.st_ino, Path("client.key").read_bytes() == old))
        assert found.st_size or found.st_ino == Path().stat().st_ino

    certs("new")
    Path("client.key").chmod(0o640)
    synced, old = [], Path("client.key").read_bytes()
    with mock.patch.object(os, "fsync", sync):
        certs("renew")
    assert (Path("client.key").stat().st_ino, True) in synced and synced[-1] == (Path().stat().st_ino, False)
    assert Path("client.key").stat().st_mode & 0o777 == 0o640


def test_an_old_ca_stays_until_no_certificate_needs_it(certs: Certs) -> None:
    certs("new")
    old = files()
    certs("new-ca")
    assert files()["ca.crt"].startswith(old["ca.crt"]) and files()["ca.key"] != old["ca.key"]
    certs("renew")
    renewed = files()
    Path("client.crt").write_bytes(old["client.crt"])  # without its key, which may be only on its machine
    Path("client.key").unlink()
    assert "an old CA has signed" in certs("drop-old-ca", 2).err and files()["ca.crt"] == renewed["ca.crt"]
    Path("client.crt").write_bytes(renewed["client.crt"])
    assert not certs("drop-old-ca").err and old["ca.crt"] + files()["ca.crt"] == renewed["ca.crt"]
    Path("client.crt").write_bytes(old["client.crt"])
    assert "is of no trusted CA" in certs("show").err
    certs("renew")
    assert files()["client.crt"] == old["client.crt"], "a renewal must not make a stranger's certificate valid"


def test_what_has_expired_is_named_and_signs_nothing(certs: Certs) -> None:
    certs("new --days 5")
    for days, warning in (4, ""), (6, "has expired: run `epaxos certs renew`"), (4_000, "replace the CA"):
        with mock.patch.object(authority, "datetime", **{"now.return_value": datetime.now(UTC) + timedelta(days)}):
            said = certs("show").err
            assert warning in said and bool(said) == bool(warning)
            assert days < 4_000 or "the CA has expired" in certs("renew", 2).err
