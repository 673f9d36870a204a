"""Links under `peer_key`, in virtual time: who gets one, and how the key goes with the files of `[tls]`."""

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

from epaxos import Client, ConfigError, Rejected
from epaxos.client.route import NotYet
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import LOGIN_S
from epaxos.node.config import Address, Config
from epaxos.node.config.security import Secret, TlsConfig
from epaxos.node.security.certificates import _shake_hands, certificates_of
from epaxos.node.security.peer_key import derived
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.conftest import MakeConfig
from tests.support.certificates import context_of, secured
from tests.support.client_ports import Ports, serving
from tests.support.cluster import linked, set_world

KEY: Final = Secret(b"0123456789abcdef" * 4)
NEW_KEY: Final = Secret(b"fedcba9876543210" * 4)
PASSWORD: Final = b"open sesame"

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
    peer = derived.__wrapped__((KEY.text,), "test", "VA").calling
    peer.verify_mode = ssl.CERT_NONE
    with pytest.raises(ssl.SSLError):
        _shake_hands(peer, for_clients)


@pytest.mark.trio
async def test_next_peer_key_changes_the_key_while_the_cluster_serves(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = Ports(monkeypatch)
    old = replace(make_config(3), peer_key=KEY)
    async with serving(old) as cluster:
        for key, next_key in (KEY, NEW_KEY), (NEW_KEY, KEY), (NEW_KEY, None):
            config = replace(old, peer_key=key, next_peer_key=next_key)
            for name in config.names:
                await cluster.stop(name)
                cluster.files[name] = config
                cluster.launch(name, admin=True)
                await trio.sleep(5)
                await linked(cluster)
                for at in config.names:
                    async with ports.client(config.only(at)) as kv:
                        await kv.set("key", at)
        async with ports.client(old) as kv:
            with pytest.raises(Rejected, match="its `peer_key` differs"):
                await kv._route.ask(("PING",))
        await cluster.stop("IR")
        links = len(cluster.events("IR", "peer_up"))
        cluster.files["IR"] = old
        cluster.launch("IR")
        await trio.sleep(5)
        assert len(cluster.events("IR", "peer_up")) == links


@pytest.mark.trio
@pytest.mark.parametrize("clients", [None, "off", "optional", "required", "mutual"])
async def test_client_with_the_key_gets_tls_at_every_port_that_asks_for_no_certificate(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, clients: str
) -> None:
    async def is_encrypted(config: Config) -> bool:
        async with ports.client(config, retry_ms=0) as kv:
            await kv.set("key", 1)
            return getattr(kv._route.link._stream, "cipher", None) is not None

    ports = Ports(monkeypatch)
    with_key = replace(make_config(1), peer_key=KEY, password=PASSWORD)
    served = with_key if clients is None else secured(with_key, tmp_path, clients=clients)
    async with serving(served):
        assert await is_encrypted(served) == (clients != "off")
        if clients == "mutual":
            with pytest.raises(Rejected, match="TLS"):
                await is_encrypted(with_key)
        else:
            assert await is_encrypted(with_key)
            assert await is_encrypted(replace(with_key, cluster="", is_of_endpoints=True))
        if clients in (None, "off", "optional"):
            assert not await is_encrypted(replace(with_key, peer_key=None))
        if clients == "optional":
            assert await is_encrypted(replace(served, tls=replace(served.tls, clients="required")))


@pytest.mark.trio
async def test_client_with_the_key_sends_plain_text_only_if_its_file_says_so(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = Ports(monkeypatch)
    keyless = replace(make_config(1), password=PASSWORD)
    async with serving(keyless):
        async with ports.client(replace(keyless, peer_key=KEY)) as kv:
            with pytest.raises(Rejected, match=r"--set tls\.clients=off"):
                await kv._route.ask(("SET", "key", 1))
        async with ports.client(replace(keyless, peer_key=KEY, tls=TlsConfig(clients="off"))) as kv:
            assert await kv.get("key") is None


@pytest.mark.trio
@pytest.mark.parametrize("clients", [None, "optional"])
async def test_silent_strangers_keep_no_client_out(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, clients: str
) -> None:
    ports = Ports(monkeypatch)
    config = replace(make_config(1), peer_key=KEY, password=PASSWORD)
    config = replace(config, limits=replace(config.limits, connections=8))
    async with serving(config if clients is None else secured(config, tmp_path, clients=clients)):
        for _ in range(8):
            await ports.connect(config.replica("CA").client)
        await trio.sleep(LOGIN_S + 2)
        async with ports.client(config, retry_ms=0) as kv:
            assert await kv.get("key") is None


@pytest.mark.trio
async def test_client_waits_for_a_replica_that_is_silent_in_the_handshake(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async def silent(_: Address) -> trio.abc.Stream:
        return stream_pair(Wire(), Wire())[0]

    async with Client(replace(make_config(1), peer_key=KEY), connect=silent) as kv:
        with pytest.raises(NotYet):
            await kv.get("key")


def test_derived_ca_stays_the_same_in_every_release() -> None:
    (ca,) = derived((KEY.text,), "test", "CA").calling.get_ca_certs()
    assert ca["subject"] == ((("commonName", "peer_key 7d2240a1afe7e426"),),)


def test_derived_needs_a_temporary_folder_only_without_files_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    in_memory = derived.__wrapped__((KEY.text,), "test", "VA")
    monkeypatch.setattr("epaxos.runtime.system.file_in_memory", nullcontext)
    with pytest.raises(ConfigError, match="Set TMPDIR"):
        derived.__wrapped__((KEY.text,), "test", "CA")
    (tmp_path / "tmp").mkdir()
    _shake_hands(derived.__wrapped__((KEY.text,), "test", "CA").calling, in_memory.for_peers)
    assert not [*(tmp_path / "tmp").iterdir()]
