"""Links under `peer_key`, in virtual time: who gets one, and how the key goes with the files of `[tls]`."""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest
import trio
from trio.testing import MockClock

from epaxos import ConfigError
from epaxos.config.security import Secret
from epaxos.kv.machine import Kv
from epaxos.security.certificates import _shake_hands, certificates_of
from epaxos.security.peer_key import derived
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from tests.conftest import MakeConfig
from tests.support.certificates import context_of, secured
from tests.support.cluster import linked, set_world

KEY: Final = Secret(b"0123456789abcdef" * 4)

Cluster = VirtualCluster[Kv]


@pytest.fixture
async def cluster(autojump_clock: MockClock, make_config: MakeConfig) -> AsyncIterator[Cluster]:
    """Two replicas that are not started yet."""
    async with open_cluster(replace(make_config(2), peer_key=KEY), Kv) as cluster:
        set_world(cluster)
        yield cluster


@pytest.mark.trio
async def test_peer_key_links_replicas_and_lets_them_compare_passwords(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    cluster.files = {name: replace(cluster.config, password=name.encode()) for name in cluster.config.names}
    await cluster.start()
    await linked(cluster)
    await cluster.replicas["CA"].barrier()
    await trio.sleep(2)
    status = cluster.replicas["CA"].status()
    assert (status["tls"]["peers"], status["tls"]["clients"]) == ("required", "off")
    assert [*status["settings_differ"]["VA"]] == ["password"]


@pytest.mark.trio
@pytest.mark.parametrize(
    ("other", "cause"),
    [("key", "its `peer_key` differs"), ("none", "without [tls] or `peer_key`"), ("files", "its `peer_key` differs")],
)
async def test_peer_without_the_key_gets_no_link(
    autojump_clock: MockClock, cluster: Cluster, tmp_path: Path, other: str, cause: str
) -> None:
    config = replace(cluster.config, peer_key=Secret(KEY.text[::-1]) if other == "key" else None)
    if other == "files":  # CA trusts that CA too, but only for clients
        cluster.config, config = secured(cluster.config, tmp_path, clients="mutual"), secured(config, tmp_path)
    cluster.files["VA"] = config
    for name in config.names:
        cluster.launch(name)
    await trio.sleep(4)
    assert any(cause in each.get("text", "") for each in cluster.events("CA"))
    assert not cluster.events("CA", "peer_up") + cluster.events("VA", "peer_up")


@pytest.mark.trio
async def test_files_serve_only_the_clients_alongside_a_peer_key(
    autojump_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    cluster.config = config = secured(cluster.config, tmp_path, clients="mutual")
    await cluster.start()
    await linked(cluster)
    assert not certificates_of(config.tls_files, "test", "CA").streams, "no reload of the files would end a link"
    for_clients = cluster.replicas["CA"].tls.for_clients
    client = context_of(config, None)
    client.check_hostname = False
    _shake_hands(client, for_clients)
    peer = derived.__wrapped__(KEY.text, "test", "VA").calling
    peer.verify_mode = ssl.CERT_NONE
    with pytest.raises(ssl.SSLError):
        _shake_hands(peer, for_clients)


def test_derived_ca_stays_the_same_in_every_release() -> None:
    (ca,) = derived(KEY.text, "test", "CA").calling.get_ca_certs()
    assert ca["subject"] == ((("commonName", "peer_key 7d2240a1afe7e426"),),)


def test_derived_needs_a_temporary_folder_only_without_files_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    in_memory = derived.__wrapped__(KEY.text, "test", "VA")
    monkeypatch.setattr("epaxos.runtime.system.file_in_memory", nullcontext)
    with pytest.raises(ConfigError, match="Set TMPDIR"):
        derived.__wrapped__(KEY.text, "test", "CA")
    (tmp_path / "tmp").mkdir()
    _shake_hands(derived.__wrapped__(KEY.text, "test", "CA").calling, in_memory.for_peers)
    assert not [*(tmp_path / "tmp").iterdir()]
