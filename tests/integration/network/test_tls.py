"""TLS in whole replicas, in virtual time: who is refused and why, reloads, and the bytes on a connection."""

import io
import random
import shutil
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from epaxos import Client, Rejected
from epaxos.cli import status
from epaxos.client.access import Credentials, Encryption
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import Gateway
from epaxos.net.encrypted import Cipher, TlsStream
from epaxos.net.endpoint import Endpoint
from epaxos.node.config import Address, Config
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.config.security import TlsConfig
from epaxos.node.observe.health import Health
from epaxos.node.observe.logger import Log
from epaxos.node.peers.connections import Outbound
from epaxos.node.security import handshake
from epaxos.node.security.authority import Authority
from epaxos.node.security.certificates import _client_context, certificates_of
from epaxos.node.security.exposure import Exposure
from epaxos.node.security.tls import REVOKE_AFTER_S, Tls
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.conftest import MakeConfig
from tests.support.certificates import Signed, context_of, corrupt, secured, write_pem
from tests.support.cluster import linked, set_world
from tests.support.fake_replica import ALONE, FakeReplica, request
from tests.support.gateway import receive, receive_rest

pytestmark = pytest.mark.trio

Cluster = VirtualCluster[Kv]


@pytest.fixture
async def cluster(make_config: MakeConfig, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Two replicas that are not started yet."""
    async with open_cluster(secured(make_config(2), tmp_path, clients="mutual"), Kv) as cluster:
        set_world(cluster)
        yield cluster


class Port:
    """The client port of CA."""

    def __init__(self, cluster: Cluster, nursery: trio.Nursery) -> None:
        replica, self._nursery = cluster.replicas["CA"], nursery
        self.config = cluster.config.only("CA")
        self.gateway = Gateway(replica, replace(cluster.config.limits, connections=2), carry=replica.dispatcher.carry)

    async def connect(self, address: object = None) -> trio.abc.Stream:
        mine, theirs = stream_pair(Wire(), Wire())
        self._nursery.start_soon(self.gateway.serve, theirs)
        return mine

    async def ping(self) -> trio.abc.Stream:
        stream = trio.SSLStream(await self.connect(), context_of(self.config, None), server_hostname="localhost")
        await stream.send_all(b"PING\r\n")
        assert await receive(stream, 7) == b"+PONG\r\n"
        return stream


@pytest.fixture
async def port(cluster: Cluster, nursery: trio.Nursery) -> Port:
    await cluster.start()
    await linked(cluster)
    return Port(cluster, nursery)


def said(cluster: Cluster, name: str, event: str = "") -> str:
    return "\n".join(each.get("text", "") for each in cluster.events(name, event))


@pytest.mark.parametrize(
    ("how", "cause"),
    [
        ("sound", ""),
        ("expired", "certificate has expired"),
        ("foreign", "not signed by a trusted CA"),
        ("another's", "it says that it is VA, but its certificate names CA"),
        ("other case", "its certificate names va"),
        ("other cluster", "names no replica of cluster test"),
        ("client's", "names no replica of cluster test"),
    ],
)
async def test_a_peer_with_a_wrong_certificate_gets_no_link(
    autojump_clock: MockClock, cluster: Cluster, how: str, cause: str
) -> None:
    config = cluster.config
    own = certificates_of(config.tls, "test", "VA")  # VA would refuse to load such files
    corrupt(config, "VA", how)
    calling = context_of(config, "VA")
    calling.check_hostname = False
    own.loaded.for_peers.load_cert_chain(*config.tls.pair("VA"))
    own.loaded = own.loaded._replace(calling=calling)
    await cluster.start()
    await trio.sleep(0.5)
    assert cause in said(cluster, "CA")
    assert [bool(cluster.events(name, "peer_up")) for name in config.names] == [how == "sound"] * 2


@pytest.mark.parametrize("modes", ["optional off", "optional optional", "required optional", "required off"])
async def test_neighbouring_modes_talk_to_each_other(
    autojump_clock: MockClock, cluster: Cluster, tmp_path: Path, modes: str
) -> None:
    for name, mode in zip(cluster.config.names, modes.split(), strict=True):
        cluster.config = secured(cluster.config, tmp_path, peers=mode)
        await cluster.start(name)
    if modes == "required off":
        await trio.sleep(4)
        assert "it does not speak TLS" in said(cluster, "CA") and "a replica without [tls]" in said(cluster, "CA")
        assert not cluster.events("CA", "peer_up") + cluster.events("VA", "peer_up")
    else:
        await linked(cluster)
        await cluster.replicas["CA"].barrier()
        assert bool(certificates_of(cluster.config.tls, "test", "VA").streams) == ("off" not in modes)


@pytest.mark.parametrize(
    ("sent", "cause"),
    [(b"SET a 1\r\n", "sent plain text"), (b"\x16" * 500, "TLS: "), (b"\x16\x03\x01\x20\x00", "in time")],
    ids=["plain", "garbage", "endless"],
)
async def test_other_bytes_than_a_handshake_are_refused(
    autojump_clock: MockClock, cluster: Cluster, port: Port, sent: bytes, cause: str
) -> None:
    peer, accepted = stream_pair(Wire(), Wire())
    next(iter(cluster.network.listeners.values())).send.send_nowait(accepted)
    with trio.fail_after(7), suppress(trio.BrokenResourceError):
        streams = [peer, await port.connect(), await port.connect()]
        for stream in streams:
            await stream.send_all(sent)
        while streams and cause == "in time":  # a trickle extends no deadline
            await trio.sleep(0.3)
            for stream in streams:
                await stream.send_all(b"\0")
    await trio.sleep(0.5)
    assert cause in said(cluster, "CA", "peer_unknown") and said(cluster, "CA", "tls_refused").count(cause) == 1
    assert port.gateway.connections == len(cluster.machines["CA"]) == 0
    assert not cluster.events("CA", "peer_down")


@pytest.mark.parametrize(
    ("changes", "error", "cause"),
    [
        ({"clients": "off"}, "takes only TLS", "plain text"),
        ({"clients": "required", "client_cert": "none"}, "asks for a client certificate", "showed no certificate"),
        ({"ca": "x/certs/ca.crt"}, "not signed by a trusted CA", "does not trust the CA"),
        ({"client_cert": "x/certs/client.crt", "client_key": "x/certs/client.key"}, "not trust the CA", "not signed"),
    ],
)
async def test_a_refused_client_learns_why(
    autojump_clock: MockClock, cluster: Cluster, port: Port, changes: dict[str, str], error: str, cause: str
) -> None:
    secured(port.config, port.config.tls.dir / "x")
    config = replace(port.config, tls=replace(port.config.tls, **changes), password=b"word")
    async with Client(config, connect=port.connect) as kv:
        with pytest.raises(Rejected, match=error):
            await kv.set("a", "1")
    await trio.sleep(0.1)
    assert cause in said(cluster, "CA", "tls_refused")


async def test_a_client_without_a_file_checks_the_host_name(autojump_clock: MockClock, port: Port) -> None:
    tls = port.config.tls
    files = "ssl_ca_certs={}&ssl_certfile={}&ssl_keyfile={}".format(tls.ca_path, *tls.pair(None))
    async with Client(f"rediss://localhost?{files}", connect=port.connect) as kv:
        await kv.set("a", "1")
    async with Client(f"rediss://other.example?{files}", connect=port.connect) as kv:
        with pytest.raises(Rejected, match=r"other\.example:6379: TLS.*(name|other\.example)"):
            await kv.set("a", "2")


@pytest.mark.parametrize("by_file", [True, False])
async def test_a_client_works_behind_a_proxy_that_ends_tls(
    autojump_clock: MockClock, tmp_path: Path, nursery: trio.Nursery, by_file: bool
) -> None:
    tls, root = TlsConfig(dir=tmp_path), Signed("root", is_ca=True)
    write_pem(tls.ca_path, root)
    gateway, calls = Gateway(FakeReplica(), LimitsConfig()), []

    async def connect(address: object) -> trio.abc.Stream:
        async def serve() -> None:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await outside.do_handshake()
                await gateway.serve(outside)

        (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*tls.pair("proxy"))
        mine, theirs = stream_pair(Wire(), Wire())
        outside = trio.SSLStream(theirs, context, server_side=True, https_compatible=True)
        calls.append(theirs)
        nursery.start_soon(serve)
        return mine

    file = replace(Config.parse(ALONE.replace("127.0.0.1:2", "proxy.example:2")), tls=tls)
    config = file if by_file else f"rediss://proxy.example:2?ssl_ca_certs={tls.ca_path}"
    Signed("proxy", root, host="proxy.example").write(tls.pair("proxy"))
    async with Client(config, connect=connect) as kv:
        for _ in range(3):
            assert await kv.get("a") is None
            await trio.aclose_forcefully(calls[-1])
            await trio.sleep(2)
    encryption, before = Encryption(file), len(calls)
    for _ in range(3):
        await encryption.open(connect, file.replicas[0].client, file.cluster, Credentials("default", None))
    assert len(calls) - before == 3 + 1, "only the first connection is made twice"
    Signed("proxy", root, host="other.example").write(tls.pair("proxy"))
    async with Client(config, connect=connect) as kv:
        with pytest.raises(Rejected, match=r"TLS.*mismatch"):
            await kv.get("a")


async def test_a_client_trusts_the_last_ca_that_was_in_its_file(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is gone while it is replaced, or after a change of directory. The system's CAs must not take over."""
    tls, own, public = TlsConfig(dir=tmp_path, peers="off"), Signed("own", is_ca=True), Signed("public", is_ca=True)
    write_pem(tls.ca_path, own)
    write_pem(tmp_path / "system.crt", public)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.crt"))
    _client_context.cache_clear()
    encryption = Encryption(replace(Config.parse(ALONE), tls=tls))

    async def open_with(issuer: Signed) -> None:
        async def connect(address: object) -> trio.abc.Stream:
            async def answer() -> None:
                with suppress(trio.BrokenResourceError):
                    await trio.SSLStream(theirs, context, server_side=True).do_handshake()

            mine, theirs = stream_pair(Wire(), Wire())
            nursery.start_soon(answer)
            return mine

        Signed("shop", issuer, host="shop.example").write(tls.pair("shop"))
        (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*tls.pair("shop"))
        await encryption.open(connect, Address("shop.example", 1), "", Credentials("default", None))

    trusted, other = own, Signed("other", is_ca=True)
    for listed in None, other, None, own, other:
        tls.ca_path.unlink(missing_ok=True)
        if listed is not None:
            write_pem(tls.ca_path, trusted := listed)
        await open_with(trusted)
        for issuer in public, own if trusted is other else other:
            with pytest.raises(OSError, match="not signed by a trusted CA"):
                await open_with(issuer)


@pytest.mark.parametrize("clients", ["required", "mutual"])
async def test_a_public_certificate_serves_clients(
    autojump_clock: MockClock,
    make_config: MakeConfig,
    tmp_path: Path,
    nursery: trio.Nursery,
    monkeypatch: pytest.MonkeyPatch,
    clients: str,
) -> None:
    tls = TlsConfig(dir=tmp_path, peers="off", clients=clients)
    config, root = make_config(1), Signed("public root", is_ca=True)
    config = replace(config, tls=tls, replicas=(replace(config.replicas[0], client=Address("shop.example", 1)),))
    middle = Signed("public intermediate", root, is_ca=True, days=(-1, 100))
    Signed("shop", middle, host="shop.example").write(tls.pair("CA"), middle)
    write_pem(tmp_path / "system.crt", root)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.crt"))
    _client_context.cache_clear()
    if clients == "mutual":  # only the clients' own CA vouches for clients
        write_pem(tls.ca_path, own := Signed("own", is_ca=True))
        Signed("web", own).write(tls.pair(None))
        tls = replace(tls, ca="system.crt")
    async with open_cluster(config, Kv) as cluster:
        set_world(cluster)
        await cluster.start()
        assert round((cluster.replicas["CA"].status()["tls"]["expires_at_s"] - time.time()) / 86_400) == 100
        port = Port(cluster, nursery)
        async with Client(replace(config, tls=tls), connect=port.connect) as kv:
            assert await kv.incr("n") == 1
        if clients == "required":
            async with Client("rediss://shop.example", connect=port.connect) as kv:
                assert await kv.incr("n") == 2
            async with Client("rediss://other.example", connect=port.connect) as kv:
                with pytest.raises(Rejected, match=r"TLS.*mismatch"):
                    await kv.incr("n")
        assert not Authority(config).faults() and ["shop.example"] in [
            each.hosts for each in Authority(config).summaries()
        ]
        Signed("shop", middle, host="shop.example", days=(-2, -1)).write(tls.pair("CA"), middle)
        await trio.sleep(3)
        assert "has expired" in said(cluster, "CA", "tls_reload_failed")
        Signed("shop", middle, host="shop.example", days=(-1, 50)).write(tls.pair("CA"), middle)
        await trio.sleep(3)
        assert cluster.events("CA", "tls_reloaded")
    _client_context.cache_clear()


async def test_the_status_allows_for_the_round_trips_of_tls(
    autojump_clock: MockClock, port: Port, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(address: object) -> trio.abc.Stream:
        await trio.sleep(0.6)
        there, back = Wire(), Wire()
        there.delay_us = back.delay_us = 300_000
        mine, theirs = stream_pair(there, back)
        nursery.start_soon(port.gateway.serve, theirs)
        return mine

    monkeypatch.setattr(status, "Client", partial(Client, connect=connect))
    assert [*map(status.why_not_ready, await status.gather(port.config, "CA"))] == [""]


@pytest.mark.parametrize("ending", ["open", "closed", "damaged"])
async def test_records_that_come_with_the_handshake_are_served(
    autojump_clock: MockClock, port: Port, ending: str
) -> None:
    stream, cipher, data = await port.connect(), Cipher(context_of(port.config, None), "localhost"), b""
    while not cipher.shake(data):
        await stream.send_all(cipher.outgoing.read())
        data = await stream.receive_some()
    records = cipher.encrypt(b"INCR a\r\n") + cipher.encrypt(b"INCR a\r\n")
    tail = {"open": b"", "closed": cipher.farewell(), "damaged": records[-30:]}[ending]
    await stream.send_all(records + tail)
    await trio.sleep(1)
    assert port.gateway.connections == (ending == "open")
    assert port.gateway.traffic.output_bytes == (0 if ending == "damaged" else len(b":1\r\n:2\r\n"))


async def test_a_large_frame_gets_large_reads_as_without_tls() -> None:
    async def carry(under: object, endpoint: Endpoint) -> str:
        endpoint.received(b"records")
        return str(endpoint.read_bytes)

    stream = TlsStream(Mock())
    stream.cipher = Mock(has_ended=False)
    assert await stream.carry(carry, Mock(read_bytes=900_000), b"") == "900000"


async def test_a_batch_for_a_peer_is_encrypted_in_one_piece() -> None:
    async def carry(under: object, endpoint: Endpoint) -> str:
        return str(len(endpoint.outgoing()))

    stream = TlsStream(Mock())
    stream.cipher = Mock(has_ended=False, encrypt=bytes, decrypt=bytes)
    link = Mock(encrypted_bytes=Outbound.encrypted_bytes, outgoing=lambda: bytes(200_000))
    assert await stream.carry(carry, link, b"") == "200000"


async def test_long_values_are_counted_as_plain_text(autojump_clock: MockClock, cluster: Cluster, port: Port) -> None:
    value, stream = random.Random(1).randbytes(700_000), await port.ping()
    await stream.send_all(request(b"SET", b"a", value) + request(b"GET", b"a") * 2 + request(b"QUIT"))
    replies = await receive_rest(stream)
    assert replies == b"+OK\r\n" + b"$700000\r\n%b\r\n" % value * 2 + b"+OK\r\n"
    assert port.gateway.traffic.output_bytes == len(b"+PONG\r\n" + replies)


@pytest.mark.parametrize("how", ["wrong key", "expired", "missing"])
async def test_a_failed_reload_keeps_the_old_certificates(
    autojump_clock: MockClock, cluster: Cluster, port: Port, how: str
) -> None:
    before = cluster.replicas["VA"].status()["tls"]
    files = {path: path.read_bytes() for path in cluster.config.tls.pair("VA")}
    corrupt(cluster.config, "VA", how)
    await trio.sleep(5)
    error = cluster.replicas["VA"].status()["tls"]["reload_error"]
    assert error and error in said(cluster, "VA", "tls_reload_failed")
    await cluster.stop("CA")
    await cluster.start("CA")
    await linked(cluster)
    for path, content in files.items():
        path.write_bytes(content)
    await trio.sleep(2)
    assert cluster.replicas["VA"].status()["tls"] == before


async def test_dropping_a_ca_ends_the_connections_that_it_vouched_for(
    autojump_clock: MockClock, cluster: Cluster, port: Port
) -> None:
    authority, old = Authority(cluster.config), await port.ping()
    for step in (authority.add_ca, lambda: authority.renew(5)):
        step()
        await trio.sleep(5)
    new = await port.ping()
    assert port.gateway.connections == 2
    authority.drop_old_cas()
    await trio.sleep(8)
    assert port.gateway.connections == 1 and await receive_rest(old) == b""
    await new.send_all(b"INCR a\r\n")
    assert await receive(new, 4) == b":1\r\n"
    assert [each["authorities"] for each in cluster.events("CA", "tls_reloaded")] == [2, 2, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(("trouble", "replaced"), [("slow links", 6), ("dead peer", 2), ("skipped step", 2)])
async def test_a_reload_costs_no_quorum(
    autojump_clock: MockClock, make_config: MakeConfig, tmp_path: Path, trouble: str, replaced: int
) -> None:
    """The replicas reload together, so on slow links none can see in time what the others do."""
    config = secured(make_config(3), tmp_path)
    shutil.copytree(config.tls.dir, tmp_path / "own" / "certs")
    async with open_cluster(config, Kv) as cluster:
        cluster.network.delay(us=700_000 if trouble == "slow links" else 50_000)
        await cluster.start("VA", "IR")
        if trouble == "skipped step":  # CA gets no new files, and refuses the new certificates of the others
            cluster.config = secured(config, tmp_path / "own")
        await cluster.start("CA")
        await linked(cluster)
        authority = Authority(config)
        if trouble == "dead peer":
            await cluster.stop("IR")
        elif trouble == "skipped step":
            authority.add_ca()
        authority.renew(30)
        for _ in range(100):
            await trio.sleep(0.1)
            assert all(replica.status()["quorum"] for replica in cluster.replicas.values())
        assert sum(said(cluster, name, "peer_down").count("calling again") for name in config.names) == replaced


async def test_a_revoked_peer_loses_both_links_even_if_the_quorum_needs_it(
    autojump_clock: MockClock, cluster: Cluster, port: Port
) -> None:
    authority = Authority(cluster.config)
    corrupt(cluster.config, "VA", "missing")
    authority.add_ca()
    authority.renew(30)
    authority.drop_old_cas()
    await trio.sleep(REVOKE_AFTER_S + 6)
    assert all("no longer trusted" in said(cluster, "CA", event) for event in ("peer_down", "peer_error"))
    assert not any(replica.status()["quorum"] for replica in cluster.replicas.values())


async def test_a_crowd_of_impatient_clients_gets_in(autojump_clock: MockClock) -> None:
    """The replica does not notice that a waiting client has given up, and shakes hands with it in vain."""
    pace = handshake.Pace()

    async def shake(done: trio.Event) -> None:
        await pace.admit(trio.CancelScope())
        pace.charge(lambda data: autojump_clock.jump(0.1), b"")
        done.set()

    async def connect() -> None:
        while True:
            server.start_soon(shake, done := trio.Event())
            with trio.move_on_after(2):
                return await done.wait()

    async with trio.open_nursery() as server:
        with trio.fail_after(30):
            async with trio.open_nursery() as clients:
                for _ in range(50):
                    clients.start_soon(connect)
        server.cancel_scope.cancel()
    with trio.fail_after(1):  # the cancelled ones have left the queue
        await shake(trio.Event())


async def test_handshakes_take_only_their_share_of_the_time(autojump_clock: MockClock) -> None:
    pace = handshake.Pace()

    async def shake() -> None:
        with trio.fail_after(5) as limit:
            await pace.admit(limit)
            pace.charge(lambda data: autojump_clock.jump(1), b"")

    async with trio.open_nursery() as nursery:
        for _ in range(11):
            nursery.start_soon(shake)
    assert trio.current_time() == 10 / handshake.CPU_SHARE + 1


@pytest.mark.parametrize(
    ("host", "mode", "lines"), [("::1", "optional", 0), ("::", "optional", 2), ("::", "required", 0)]
)
async def test_warnings(
    autojump_clock: MockClock, cluster: Cluster, tmp_path: Path, host: str, mode: str, lines: int
) -> None:
    config, out = secured(cluster.config, tmp_path, peers=mode, clients=mode), io.StringIO()
    log = Log("CA", out=out)
    exposure = Exposure(config, [Address(host, 1)], log)
    exposure.listening_for_clients([Mock(**{"socket.getsockname.return_value": (host, 2)})], has_password=True)
    with trio.move_on_after(1):
        await Tls(config, "CA", log).run()
    assert out.getvalue().count("tls_off") == lines and "tls_expiring" not in out.getvalue()


async def test_an_expired_certificate_is_a_fault(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.start()
    await linked(cluster)
    replica = cluster.replicas["CA"]
    before = replica.status()
    assert not Health.at(before).faults
    monkeypatch.setattr("time.time", lambda: before["tls"]["expires_at_s"])
    assert "has expired" in Health.at(replica.status()).faults["CA"]
