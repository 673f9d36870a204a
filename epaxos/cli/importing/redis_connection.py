"""A connection that sends whole pipelines, to a Redis server or to a replica.

The native client spends a task and a session number on each command, which is too slow for millions of keys. This one
has no session, so it is only for commands that may be sent twice.
"""

import os
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self
from urllib.parse import parse_qsl, urlsplit

import hiredis
import trio

from epaxos.client.access import Encryption, Login
from epaxos.client.link import NOTHING, ResponseError, Word, encode, failure
from epaxos.client.login import Identity, identify
from epaxos.client.route import open_tcp
from epaxos.errors import ConfigError, EpaxosError, Refused, Rejected, Unknown
from epaxos.net.endpoint import reason
from epaxos.node.config import Address, Config
from epaxos.node.config.endpoints import of_endpoints

CONNECT_S: Final = 10.0
SILENCE_S: Final = 60.0
"""How long a server may send nothing, or answer that it is busy, before the command gives up."""
_PAUSE_S: Final = 0.1
_READ_BYTES: Final = 1 << 18
_DATABASE: Final = re.compile(r"(rediss?://[^/?#,]*)(?:/([0-9]{0,9}))?(\?[^#,]*)?")
_OF_A_KEY: Final = ("WRONGTYPE", "ERR no such key", "ERR over budget", "REJECTED too_large")
"""The errors that concern one key. They are replies, and any other error ends the run."""


class Connection:
    """Any number of tasks may use it. After an exception it is of no more use."""

    def __init__(self, stream: trio.abc.Stream, name: str, *, is_replica: bool) -> None:
        self.received_bytes = 0
        self._stream, self._name, self._is_replica = stream, name, is_replica
        self._reader = hiredis.Reader(notEnoughData=NOTHING, errors="replace")
        self._turn = trio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await trio.aclose_forcefully(self._stream)

    async def ask(self, *words: Word) -> Any:
        """Return the reply to one command."""
        return (await self.pipeline([encode(words)]))[0]

    async def log_in(self, *login: Word) -> None:
        """Send AUTH. Raises Refused without the server's text: one that lacks the command repeats its arguments."""
        (reply,) = await self.exchange([encode(("AUTH", *login))])
        if is_error(reply):
            why = "WRONGPASS" if str(reply).startswith("WRONGPASS") else "it may have no password, or no command AUTH"
            raise Refused(f"{self._name} refuses the login ({why}): check the user and the password of the URL")

    async def pipeline(self, commands: Sequence[bytes]) -> list[Any]:
        """Return the replies to encoded commands. Those for which a replica was too busy are sent again."""
        replies, end_s = await self.exchange(commands), trio.current_time() + SILENCE_S
        while hiredis.ReplyError in set(map(type, replies)):
            errors = {at: each for at, each in enumerate(replies) if is_error(each)}
            if not (errors := {at: each for at, each in errors.items() if not str(each).startswith(_OF_A_KEY)}):
                break
            for reply in errors.values():
                error = failure(reply) if self._is_replica else Refused(f"{self._name} answers: {reply}")
                if not (isinstance(error, Rejected) and error.reason == "busy" and trio.current_time() < end_s):
                    raise error
            await trio.sleep(_PAUSE_S)
            for at, reply in zip(errors, await self.exchange([commands[at] for at in errors]), strict=True):
                replies[at] = reply
        return replies

    async def exchange(self, commands: Sequence[bytes]) -> list[Any]:
        """Send encoded commands once, and return their replies, with any errors among them."""

        async def send() -> None:
            with suppress(trio.BrokenResourceError):  # the receiver reports it
                await self._stream.send_all(b"".join(commands))

        replies: list[Any] = []
        why = ""
        if commands:
            async with self._turn, trio.open_nursery() as nursery:
                nursery.start_soon(send)  # a replica stops reading while its replies are not read
                if why := await self._receive(replies, len(commands)):
                    nursery.cancel_scope.cancel()
        if why:
            if not (self._is_replica or self.received_bytes):
                why += ". It may want TLS (rediss://), or a client certificate"
            kind: type[EpaxosError] = Unknown if self._is_replica else Refused
            raise kind(f"the connection to {self._name} has failed: {why}")
        return replies

    async def _receive(self, replies: list[Any], count: int) -> str:
        """Read replies until there are `count`. Return why that has failed, or nothing."""
        try:
            while len(replies) < count:
                with trio.fail_after(SILENCE_S):
                    data = await self._stream.receive_some(_READ_BYTES)
                if not data:
                    return "the server has closed it"
                self.received_bytes += len(data)
                self._reader.feed(bytes(data))
                replies += iter(self._reader.gets, NOTHING)
        except trio.TooSlowError:
            return f"no answer within {SILENCE_S:.0f} s"
        except trio.BrokenResourceError as error:
            return reason(error)
        except hiredis.ProtocolError:
            return "the server does not speak the Redis protocol"
        del replies[count:]  # a server may add an error before it closes the connection
        return ""


def is_error(reply: object) -> bool:
    """True if a reply is an error that concerns its key."""
    return isinstance(reply, hiredis.ReplyError)


class Source(NamedTuple):
    """A database of a Redis server, and how to get in."""

    address: Address
    database: int
    login: tuple[Word, ...]
    tls: ssl.SSLContext | None

    @classmethod
    def parse(cls, url: str) -> Source:
        """Read a URL. Raises ConfigError. The password and the certificates of the cluster never go to this server."""
        if not (found := _DATABASE.fullmatch(url)):
            raise ConfigError("the source is a URL such as redis://HOST:PORT/0. Percent-encode , / ? # in a password")
        config = of_endpoints(found[1] + (found[3] or ""))
        user, secret = config.login.user, config.login.password
        password = secret.value if secret else os.fsencode(os.environ.get("REDISCLI_AUTH", ""))
        login: tuple[Word, ...] = (user, password) if user else (password,) if password else ()
        tls = None
        if url.startswith("rediss"):
            files = dict(parse_qsl(urlsplit(url).query))
            try:
                tls = ssl.create_default_context(cafile=files.get("ssl_ca_certs"))
                if "ssl_certfile" in files:
                    tls.load_cert_chain(files["ssl_certfile"], files.get("ssl_keyfile"))
            except OSError as error:
                raise ConfigError(f"cannot load {' or '.join(files.values())}: {error.strerror}") from None
        return cls(config.replicas[0].client, int(found[2] or 0), login, tls)

    async def connect(self) -> Connection:
        """Return a connection that has not logged in yet. Raises Refused."""
        name = f"the source {self.address}"
        try:
            with trio.fail_after(CONNECT_S):
                stream = await open_tcp(self.address)
        except (OSError, trio.TooSlowError) as error:
            raise Refused(f"cannot connect to {name}: {_why_not_connected(error)}") from None
        if self.tls is not None:
            stream = trio.SSLStream(stream, self.tls, server_hostname=self.address.host, https_compatible=True)
            try:
                with trio.fail_after(CONNECT_S):  # a Redis without TLS may wait for the end of a line
                    await stream.do_handshake()
            except (trio.BrokenResourceError, trio.TooSlowError) as error:
                await trio.aclose_forcefully(stream)
                is_distrusted = isinstance(error.__cause__, ssl.SSLCertVerificationError)
                advice = "?ssl_ca_certs=FILE names its CA" if is_distrusted else "Without TLS, write redis://"
                raise Refused(f"the TLS handshake with {name} has failed: {reason(error)}. {advice}") from None
        return Connection(stream, name, is_replica=False)


def _why_not_connected(error: Exception) -> str:
    """Return why the first address of a host has failed. trio gives a group, with an error for each."""
    first = error.__cause__.exceptions[0] if isinstance(error.__cause__, ExceptionGroup) else error
    return os.strerror(first.errno) if isinstance(first, ConnectionError) and first.errno else reason(first)


async def connect_to_replica(config: Config, wanted: Identity) -> Connection:
    """Return a connection to the replica that a client has reached, or another of its cluster. Raises Refused."""
    for replica in sorted(config.replicas, key=lambda each: each.name != wanted.name):
        with trio.move_on_after(CONNECT_S), suppress(OSError, ResponseError):
            credentials = Login(config).credentials()
            stream = await Encryption(config).open(open_tcp, replica.client, config.cluster, credentials)
            found = None
            try:
                found = await identify(stream, credentials.greeting(), replica.name, ordered=True)
            finally:
                if not (serves := found and found.cluster_id == wanted.cluster_id and not found.not_serving_reason):
                    await trio.aclose_forcefully(stream)
            if serves:
                return Connection(stream, replica.name, is_replica=True)
    raise Refused("no replica of the configuration takes another connection")
