"""TLS from a password alone, in virtual time: who gets it, what crosses the network, and what each side is told."""

import ssl
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from time import monotonic
from types import SimpleNamespace

import pytest
import trio

from epaxos import Rejected, ResponseError
from epaxos.client.access import Credentials, Encryption, Login
from epaxos.client.link import encode
from epaxos.client.login import InARead, identify
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients
from epaxos.net.encrypted import UNKNOWN_PSK, Cipher, cause
from epaxos.node.config import Address, Config
from epaxos.node.config.security import LoginConfig, Secret, TlsConfig, UserConfig
from epaxos.node.ports.busy_reply import replying_busy
from epaxos.node.security import handshake, password_tls
from epaxos.node.security.users import Users
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.certificates import secured
from tests.support.client_ports import Listener, Ports, serving
from tests.support.cluster import set_world
from tests.support.fake_replica import FakeReplica

ADMIN = b"the password of the admin"
FIRST = b"the first password of the shop"
SECOND = b"the second password of the shop"
DATA = b"salary of employee 7"
KEY = Secret(b"0123456789abcdef" * 4)
SHOP = UserConfig(name="shop", role="write", password=Secret(FIRST), next_password=Secret(SECOND))


class Tapped(trio.abc.Stream):
    """A client's end of a connection. It records both directions, and sends `piece_bytes` at a time."""

    def __init__(self, under, seen, piece_bytes):
        self._under = under
        self._seen = seen
        self._piece_bytes = piece_bytes

    async def send_all(self, data):
        self._seen += data
        for at in range(0, len(data), self._piece_bytes):
            await self._under.send_all(data[at : at + self._piece_bytes])
            await trio.sleep(1e-4)

    async def receive_some(self, max_bytes=None):
        self._seen += (data := await self._under.receive_some(max_bytes))
        return data

    async def wait_send_all_might_not_block(self):
        await self._under.wait_send_all_might_not_block()

    async def aclose(self):
        await self._under.aclose()


class TappedPorts(Ports):
    """Ports in memory, whose traffic is recorded."""

    piece_bytes = 1 << 16

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.seen = bytearray()

    async def connect(self, address):
        return Tapped(await super().connect(address), self.seen, self.piece_bytes)

    async def is_encrypted(self, config, **login):
        """Write and read a value. Return False if the password and the value crossed the network, True if neither."""
        self.seen.clear()
        async with self.client(config, retry_ms=0, **login) as kv:
            await kv.set("card", DATA)
            assert await kv.get("card") == DATA
        assert (DATA in self.seen) == (b"password of" in self.seen)
        return DATA not in self.seen


@pytest.fixture
def ports(monkeypatch):
    return TappedPorts(monkeypatch)


@pytest.fixture
def public(cluster_text):
    """The file of a client: it has no secret, and its replica is on another host."""
    return Config.parse(cluster_text(1).replace('client = "127.0.0.1', 'client = "ca.test'))


@pytest.mark.trio
@pytest.mark.parametrize("peer_key", [None, KEY], ids=["without a key", "with a key"])
@pytest.mark.parametrize("clients", [None, "off", "optional", "required", "mutual"])
async def test_password_gives_tls_at_every_port_that_demands_no_certificates(
    autojump_clock, ports, public, tmp_path, clients, peer_key
):
    served = replace(public, password=ADMIN, users=(SHOP,), peer_key=peer_key)
    async with serving(served if clients is None else secured(served, tmp_path, clients=clients)):
        for user, password in (None, ADMIN), ("shop", FIRST), ("shop", SECOND):
            demands = clients in ("required", "mutual")
            with pytest.raises(Rejected, match="use rediss://") if demands else nullcontext():
                assert await ports.is_encrypted(public, user=user, password=password)
            assert password not in ports.seen


@pytest.mark.trio
async def test_password_gives_tls_at_endpoints_and_urls(autojump_clock, ports, public, monkeypatch):
    address = public.replica("CA").client
    async with serving(replace(public, password=ADMIN, users=(SHOP,))):
        assert await ports.is_encrypted(f"redis://shop:{FIRST.decode().replace(' ', '%20')}@{address}")
        monkeypatch.setenv("EPAXOS_PASSWORD", ADMIN.decode())
        assert await ports.is_encrypted(str(address))


@pytest.mark.trio
async def test_password_stays_plain_only_on_the_loopback_or_if_the_file_says_so(autojump_clock, ports, public):
    tunnel = Address("127.0.0.1", 1)
    ports.forwards[tunnel] = public.replica("CA").client
    async with serving(closed := replace(public, password=ADMIN)):
        assert await ports.is_encrypted(replace(closed, tls=TlsConfig(clients="optional")))
        assert not await ports.is_encrypted(replace(closed, tls=TlsConfig(clients="off")))
        assert not await ports.is_encrypted(replace(closed, trusted_network=True))
        assert not await ports.is_encrypted(closed.only("CA", tunnel))


@pytest.mark.trio
@pytest.mark.parametrize("peer_key", [None, KEY], ids=["it answers in plain text", "it shows a certificate"])
async def test_client_never_falls_back_at_a_replica_without_password_tls(autojump_clock, ports, public, peer_key):
    async with serving(replace(public, peer_key=peer_key)):
        with pytest.raises(Rejected, match=r"a password gives no TLS there.*--set tls\.clients=off"):
            await ports.is_encrypted(public, password=ADMIN)
        assert ADMIN not in ports.seen
        assert not await ports.is_encrypted(replace(public, tls=TlsConfig(clients="off")), password=ADMIN)


@pytest.mark.trio
@pytest.mark.parametrize(("user", "password"), [("shop", b"a guess"), ("shop", ADMIN), ("nobody", FIRST)])
async def test_wrong_login_is_named_to_the_client_and_in_the_log(autojump_clock, ports, public, user, password):
    async with serving(replace(public, password=ADMIN, users=(SHOP,))) as cluster:
        with pytest.raises(ResponseError, match=r"^WRONGPASS .* ca\.test"):
            await ports.is_encrypted(public, user=user, password=password)
        assert password not in ports.seen
        await trio.sleep(1)
        assert len(cluster.events("CA", "auth_failed")) == 1


@pytest.mark.trio
async def test_handshake_logs_no_client_in(autojump_clock, ports, public):
    async with serving(closed := replace(public, password=ADMIN)):
        address = public.replica("CA").client
        stream = await Encryption(closed).open(ports.connect, address, "", Credentials("default", ADMIN))
        await stream.send_all(encode(("GET", "card")))
        assert (await stream.receive_some()).startswith(b"-NOAUTH")


@pytest.mark.trio
@pytest.mark.parametrize("piece_bytes", [1, 4, 100])
async def test_port_finds_the_server_name_in_a_hello_that_comes_in_pieces(autojump_clock, ports, public, piece_bytes):
    ports.piece_bytes = piece_bytes
    async with serving(replace(public, password=ADMIN, peer_key=KEY)):
        assert await ports.is_encrypted(public, password=ADMIN)


@pytest.mark.trio
async def test_password_tls_follows_a_reload_and_the_file_of_the_client(autojump_clock, ports, public, tmp_path):
    (file := tmp_path / "password").write_bytes(FIRST)
    login = Login(replace(public, login=LoginConfig(user="shop", password=Secret(file=file))))

    async def connect():
        return await Encryption(public).open(ports.connect, public.replica("CA").client, "", login.credentials())

    async with serving(replace(public, users=(replace(SHOP, next_password=None),))) as cluster:
        await (await connect()).aclose()
        rotated = replace(SHOP, password=Secret(SECOND), next_password=None)
        cluster.replicas["CA"]._node.live.set(replace(cluster.config, users=(rotated,)))
        with pytest.raises(ResponseError, match="WRONGPASS"):
            await connect()
        file.write_bytes(SECOND)
        await (await connect()).aclose()


@pytest.mark.trio
async def test_client_sends_no_new_password_to_a_port_that_has_proved_only_the_old(
    autojump_clock, ports, public, tmp_path, monkeypatch
):
    """The old password may have leaked, and its holder can draw out a handshake until the file is replaced."""
    (file := tmp_path / "password").write_bytes(FIRST)
    connect = ports.connect
    log_in = Users.log_in
    received = []

    async def connect_during_rotation(address):
        file.write_bytes(SECOND)
        return await connect(address)

    def record(users, name, password, address):
        received.append(password)
        return log_in(users, name, password, address)

    monkeypatch.setattr(ports, "connect", connect_during_rotation)
    monkeypatch.setattr(Users, "log_in", record)
    own = replace(public, login=LoginConfig(user="shop", password=Secret(file=file)))
    async with serving(replace(public, users=(SHOP,))):
        assert await ports.is_encrypted(own)
    assert received == [FIRST]


@pytest.mark.trio
async def test_each_port_of_serve_clients_gives_tls_for_its_own_password(autojump_clock, ports, public):
    passwords = {"one.test": FIRST, "two.test": SECOND, "file.test": None}
    async with open_cluster(replace(public, password=ADMIN), Kv) as cluster, trio.open_nursery() as nursery:
        set_world(cluster)
        await cluster.start()
        for host, own in passwords.items():
            listener = ports.open[Address(host, 1)] = Listener(Address(host, 1))
            serve = partial(serve_clients, cluster.replicas["CA"], [listener], limits=public.limits, password=own)
            nursery.start_soon(serve)
        for host, own in passwords.items():
            for password in ADMIN, FIRST, SECOND:
                is_right = password == (own or ADMIN)
                with nullcontext() if is_right else pytest.raises(ResponseError, match="WRONGPASS"):
                    assert await ports.is_encrypted(public.only("CA", Address(host, 1)), password=password)
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_replica_in_a_long_read_answers_under_password_tls():
    driver = SimpleNamespace(hosted=SimpleNamespace(reading_since_s=monotonic() - 60), tls=FakeReplica.tls)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, await trio.open_tcp_stream(*listener.socket.getsockname()) as under:
        with replying_busy(driver, [listener], lambda: Users(ADMIN)), pytest.raises(InARead):
            stream = await handshake.call(under, password_tls.calling(b"default", ADMIN), "", password_tls.SERVER_NAME)
            await identify(stream, b"", "CA", ordered=True)


def hello_of(context):
    client = Cipher(context, password_tls.SERVER_NAME)
    client.shake(b"")
    return client.outgoing.read()


def extensions_in(server_hello):
    """Return the types of the extensions (RFC 8446, section 4.1.3)."""
    body = server_hello[9 : 5 + int.from_bytes(server_hello[3:5])]
    rest = body[35 + body[34] + 5 :]
    found = set()
    while rest:
        found.add(int.from_bytes(rest[:2]))
        rest = rest[4 + int.from_bytes(rest[2:4]) :]
    return found


def test_handshake_is_tls_1_3_with_a_key_exchange():
    pre_shared_key, supported_versions, key_share = 41, 43, 51
    server = Cipher(Users(ADMIN).tls_context)
    server.shake(hello_of(password_tls.calling(b"default", ADMIN)))
    assert extensions_in(server.outgoing.read()) == {pre_shared_key, supported_versions, key_share}


@pytest.mark.parametrize("identity", ["x", "..", "a.b.c.d", "{label}.é.é", "{label}.salt.", "{seen}"])
def test_port_refuses_every_identity_without_its_key_alike(identity):
    names = {"label": password_tls._label(b"default"), "seen": password_tls._identity(b"default", ADMIN, "salt")}
    context = password_tls.calling(b"default", ADMIN)
    context.set_psk_client_callback(lambda _: (identity.format(**names), bytes(32)))
    with pytest.raises(ssl.SSLError) as refusal:
        Cipher(Users(ADMIN).tls_context).shake(hello_of(context))
    assert cause(refusal.value) == UNKNOWN_PSK


def test_port_refuses_a_key_under_tls_1_2():
    context = password_tls.calling(b"default", ADMIN)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("PSK")
    with pytest.raises(ssl.SSLError, match="UNSUPPORTED_PROTOCOL"):
        Cipher(Users(ADMIN).tls_context).shake(hello_of(context))


def test_identity_is_salted_anew_for_each_connection():
    label = password_tls._label(b"shop").encode()
    hellos = (hello_of(password_tls.calling(b"shop", FIRST)) for _ in range(2))
    assert len({hello.partition(label)[2][:64] for hello in hellos}) == 2


def test_key_and_identity_stay_the_same_in_every_release():
    assert (
        password_tls._key(b"shop", b"secret").hex()
        == "436644a3d53dd8acf7a1e9c61cabfda92a0ebbe92d0df72a2ce44734b3533e38"
    )
    assert password_tls._identity(b"shop", b"secret", "salt") == (
        "8d9001d32c6a703d95921a77115050f3.salt.39c8a05c8783f6e9df7a2bac638d6ae0bdd17d85f5568795a5eb0887edd0b7b4"
    )
