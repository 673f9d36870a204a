"""When trust in a chain of certificates ends: the warning before an expiry, and the connections that are closed."""

import io
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from epaxos.net.encrypted import RECORD_BYTES, TlsStream
from epaxos.node.config.security import TlsConfig
from epaxos.node.observe.logger import Log
from epaxos.node.security import chains
from epaxos.node.security.certificates import certificates_of, load
from epaxos.node.security.tls import LOOK_EVERY_S, REVOKE_AFTER_S, Tls
from epaxos.node.security.users import Users
from tests.conftest import MakeConfig
from tests.support.certificates import Signed, write_pem

pytestmark = pytest.mark.trio

ROOT: Final = Signed("root", is_ca=True)
OLD: Final = Signed("old", is_ca=True)
ISSUING: Final = Signed("issuing", OLD, is_ca=True)
DIRECT: Final = (Signed("VA", OLD),)
INDIRECT: Final = (Signed("VA", ISSUING), ISSUING)
PINNED: Final = Signed("VA")


class End:
    """TLS of one replica, with files of its own."""

    def __init__(
        self, make_config: MakeConfig, folder: Path, name: str, chain: Sequence[Signed], trusted: Sequence[Signed]
    ) -> None:
        self.files, self.said = TlsConfig(dir=folder / name, clients="mutual"), io.StringIO()
        self.files.dir.mkdir()
        chain[0].write(self.files.pair(name), *chain[1:])
        write_pem(self.files.ca_path, *trusted)
        self.tls = Tls(replace(make_config(2), tls=self.files), name, Log(name, out=self.said))

    async def call(self, other: End) -> tuple[TlsStream, TlsStream]:
        """Return both ends of a link to another replica."""
        mine, theirs = trio.testing.memory_stream_pair()

        async def dial() -> trio.abc.Stream:
            return mine

        async with trio.open_nursery() as nursery:
            nursery.start_soon((called := other.tls.answer(theirs)).open)
            return await self.tls.call(dial), called

    async def admit(
        self, context: ssl.SSLContext, session: ssl.SSLSession | None = None, *, delay_s: float = 0
    ) -> tuple[trio.SSLStream, TlsStream | None]:
        """Return both ends of a client's connection. What the client sends takes `delay_s`."""

        async def deliver_late() -> None:
            await trio.sleep(delay_s)
            await deliver()

        mine, theirs = trio.testing.memory_stream_pair()
        deliver, mine.send_stream.send_all_hook = mine.send_stream.send_all_hook, deliver_late
        client = trio.SSLStream(mine, context)
        if session is not None:
            client.session = session
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.do_handshake)
            return client, await self.tls.admit(theirs, Users())


def resuming(pair: tuple[Path, Path]) -> ssl.SSLContext:
    """Return the context of a client of TLS 1.2, whose sessions a replica keeps."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(*pair)
    return context


async def is_open(stream: TlsStream) -> bool:
    with suppress(trio.BrokenResourceError):
        await stream.open()
        return True
    return False


CHANGES: Final = {
    "its CA is removed": (DIRECT, [OLD], [], False),
    "the root of its CA is removed": (INDIRECT, [OLD], [], False),
    "its CA gives way to one of the same name": (DIRECT, [OLD], [Signed("old", is_ca=True)], False),
    "its own certificate is removed": ([PINNED], [PINNED], [], False),
    "another CA is removed": (INDIRECT, [OLD, Signed("other", is_ca=True)], [OLD], True),
    "its CA is extended": (DIRECT, [OLD], [Signed("old", is_ca=True, key=OLD.key, days=(-1, 900))], True),
    "the root takes the place of its CA": (INDIRECT, [ISSUING], [OLD], True),
    "its CA takes the place of the root": (INDIRECT, [OLD], [ISSUING], True),
    "a chain of several records": ([*INDIRECT, *[PINNED] * (RECORD_BYTES // 300)], [OLD, PINNED], [OLD], True),
}
"""The chain of VA, the certificates that CA trusts before and after a reload, and whether VA stays connected."""


@pytest.mark.parametrize("change", CHANGES)
async def test_a_reload_closes_exactly_the_connections_that_a_handshake_would_refuse(
    autojump_clock: MockClock, make_config: MakeConfig, tmp_path: Path, nursery: trio.Nursery, change: str
) -> None:
    chain, before, after, stays = CHANGES[change]
    own = End(make_config, tmp_path, "CA", [Signed("CA", ROOT)], [ROOT, *before])
    other = End(make_config, tmp_path, "VA", chain, [ROOT, *before])
    nursery.start_soon(own.tls.run)
    context = resuming(other.files.pair("VA"))
    client, first = await own.admit(context)
    _, resumed = await own.admit(context, client.session)
    assert resumed.cipher.is_resumed
    streams = [first, resumed, (await own.call(other))[0], (await other.call(own))[1]]
    write_pem(own.files.ca_path, ROOT, *after)
    streams.append((await own.admit(context, delay_s=1.5 * LOOK_EVERY_S))[1])  # the reload comes in its handshake
    assert "tls_reloaded" in own.said.getvalue()
    await trio.sleep(REVOKE_AFTER_S + 6)
    assert [await is_open(each) for each in streams] == [stays] * 5


@pytest.mark.parametrize("expired", ["own", "issuing"])
async def test_an_expiry_refuses_a_resumed_session_and_closes_no_connection(
    autojump_clock: MockClock, make_config: MakeConfig, tmp_path: Path, nursery: trio.Nursery, expired: str
) -> None:
    own = End(make_config, tmp_path, "CA", [Signed("CA", ROOT)], [ROOT, OLD])
    nursery.start_soon(own.tls.run)
    issuing = Signed("issuing", ROOT, is_ca=True, days=(-2, -1 if expired == "issuing" else 9))
    Signed("web", issuing, days=(-2, -1 if expired == "own" else 9)).write(own.files.pair(None), issuing)
    context, server = resuming(own.files.pair(None)), certificates_of(own.files, "test", "CA").loaded.for_clients
    server.verify_flags |= chains.NO_CHECK_TIME  # the session begins as if before the expiry
    client, first = await own.admit(context)
    server.verify_flags ^= chains.NO_CHECK_TIME
    again, refused = await own.admit(context, client.session)
    assert again.session_reused and refused is None and "certificate has expired" in own.said.getvalue()
    write_pem(own.files.ca_path, ROOT)
    await trio.sleep(5)
    assert "tls_reloaded" in own.said.getvalue() and await is_open(first)


@pytest.mark.parametrize(
    ("own_days", "issuing_days", "root_days", "is_listed", "expires", "renew"),
    [
        ((-1, 365), (-1, 3), (-1, 900), False, 3, -11),
        ((-1, 365), (-1, 3), (-1, 900), True, 3, -11),
        ((-1, 365), (-1, 900), (-1, 20), False, 20, 6),
        ((-1, 365), (-1, 900), (-1, 20), True, 20, 6),
        ((-1, 7), (-1, 11), (-1, 900), False, 7, 5),
        ((-7, 1), (-1, 11), (-1, 900), False, 1, -1),
        ((-1, 7), (-1, 11), (-900, 10), False, 7, -4),
    ],
)
async def test_the_whole_chain_counts_for_the_expiry_and_its_warning(
    autojump_clock: MockClock,
    make_config: MakeConfig,
    tmp_path: Path,
    own_days: tuple[int, int],
    issuing_days: tuple[int, int],
    root_days: tuple[int, int],
    is_listed: bool,
    expires: int,
    renew: int,
) -> None:
    root = Signed("root", is_ca=True, days=root_days)
    issuing = Signed("issuing", root, is_ca=True, days=issuing_days)
    chain = [Signed("CA", issuing, days=own_days), *[issuing] * (not is_listed)]
    own = End(make_config, tmp_path, "CA", chain, [OLD, root, *[issuing] * is_listed])
    with trio.move_on_after(5):
        await own.tls.run()
    status = own.tls.status()
    assert [round((status[key] - time.time()) / 86_400) for key in ("expires_at_s", "renew_at_s")] == [expires, renew]
    assert own.said.getvalue().count("tls_expiring") == (renew < 0)


@pytest.mark.parametrize(("has_same_key", "days"), [(True, 400), (False, 3)])
async def test_a_later_ca_of_the_same_name_counts_only_with_the_same_key(
    make_config: MakeConfig, tmp_path: Path, has_same_key: bool, days: int
) -> None:
    root = Signed("root", is_ca=True, days=(-1, 3))
    later = Signed("root", is_ca=True, key=root.key if has_same_key else None)
    own = End(make_config, tmp_path, "CA", [Signed("CA", root)], [root, later])
    assert round((load(own.files, "test", "CA").expires_at_s - time.time()) / 86_400) == days
