"""The TLS handshake on a stream, and the bound on the CPU time that strangers can cause with it."""

import math
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from epaxos.net.encrypted import Cipher, TlsStream, cause, is_of_a_replica, members_in
from epaxos.net.endpoint import READ_BYTES, reason
from epaxos.node.security.chains import verify

FIRST_BYTES: Final = (b"\x16", b"\x15")
"""TLS begins with a handshake record or an alert."""
NEEDS_TLS: Final = "ERR this port takes only TLS: use rediss://, redis-cli --tls, or [tls] in the client's cluster.toml"
"""The reply to a client that sends plain text."""
PEER_KEY_NAME: Final = "peer-key.epaxos.invalid"
"""The server name (SNI) by which a client asks for the certificate of `peer_key`, if the port has another too."""
CPU_SHARE: Final = 0.5
"""The largest share of the event loop's time that the handshakes of one port may take."""
_HEADER_BYTES: Final = 5
"""The size of a record's header, whose last two bytes give the size of its body."""


class Plain(ConnectionError):
    """The other end does not speak TLS."""


class Unnamed(ConnectionError):
    """The certificate of the other end is trusted, but names no replica of any cluster."""


class Pace:
    """Admits the handshakes of a port one at a time, with pauses in which the replica serves.

    The newest connection goes first. In a long queue the oldest clients have already given up, so none would succeed.
    """

    def __init__(self) -> None:
        self._waiting: dict[trio.Event, None] = {}
        """An event for each waiting handshake, in the order of arrival. The handshake whose event is set goes next."""
        self._free_s = -math.inf

    async def admit(self, limit: trio.CancelScope) -> None:
        """Wait until this handshake may run. The wait does not count against `limit`: the client is not at fault."""
        left_s, limit.deadline = limit.deadline - trio.current_time(), math.inf
        is_next = trio.Event()
        if not self._waiting:
            is_next.set()
        self._waiting[is_next] = None
        try:
            await is_next.wait()
            await trio.sleep_until(self._free_s)
        finally:
            del self._waiting[is_next]
            if is_next.is_set() and self._waiting:
                next(reversed(self._waiting)).set()
        limit.deadline = trio.current_time() + left_s

    def charge(self, step: Callable[[bytes], bool], data: bytes) -> bool:
        """Run a step of a handshake, and delay the next admission in proportion to the time that it took."""
        began_s = trio.current_time()
        try:
            return step(data)
        finally:
            self._free_s = max(self._free_s, began_s) + (trio.current_time() - began_s) / CPU_SHARE


async def call(under: trio.abc.Stream, context: ssl.SSLContext, cluster: str, host: str | None = None) -> TlsStream:
    """Encrypt a new connection to a replica of the cluster, or close it. Raises OSError. Sets no time limit.

    A context that checks the host's name replaces the check of the cluster's name, which may raise `Unnamed`. A client
    that has `peer_key` and only an endpoint passes no `cluster`: the key vouches for the replica.
    """
    stream = TlsStream(under)
    try:
        cipher = Cipher(context, host)
        cipher.shake(b"")
        await under.send_all(cipher.outgoing.read())
        data = await receive(under)
        if not data.startswith(FIRST_BYTES):
            raise Plain("it does not speak TLS")
        while not await _step(under, cipher, cipher.shake, data):
            data = await receive(under)
        stream.cipher = cipher
        if not context.check_hostname and (cluster or host != PEER_KEY_NAME):
            if not is_of_a_replica(cipher.certificate()):
                raise Unnamed(f"TLS: the certificate names no replica of cluster {cluster}")
            identify(stream, cluster)
    except BaseException as error:
        await trio.aclose_forcefully(under)
        if isinstance(error, trio.BrokenResourceError):
            raise ConnectionError(reason(error)) from None
        raise
    return stream


async def answer(stream: TlsStream, context: ssl.SSLContext, data: bytes, pace: Pace, limit: trio.CancelScope) -> None:
    """Encrypt an accepted connection whose first bytes are `data`. Raises BrokenResourceError."""
    await pace.admit(limit)
    cipher, has_answered = Cipher(context), False

    def verifying(data: bytes) -> bool:
        is_done = cipher.shake(data)
        if is_done and cipher.is_resumed and (chain := cipher.chain()):
            verify(context, chain)  # a certificate may have expired since the session began
        return is_done

    def shake(data: bytes) -> bool:
        nonlocal has_answered
        is_done = pace.charge(verifying, data)
        has_answered |= cipher.outgoing.pending > 0
        return is_done

    while not await _step(stream.under, cipher, shake, data):
        data = await receive(stream.under)
        if not has_answered:  # the costly step is still to come
            await pace.admit(limit)
    stream.cipher = cipher


def identify(stream: TlsStream, cluster: str) -> None:
    """Set `stream.members`. Raises BrokenResourceError unless the other end is a replica of the cluster."""
    assert stream.cipher is not None
    stream.members = members_in(stream.cipher.certificate(), cluster)
    if not stream.members:
        raise trio.BrokenResourceError(f"TLS: the certificate names no replica of cluster {cluster}")


async def complete_record(under: trio.abc.Stream, data: bytes) -> bytes:
    """Return `data`, with more bytes if it lacks some of its first record. Raises BrokenResourceError."""
    while len(data) < _HEADER_BYTES + int.from_bytes(data[_HEADER_BYTES - 2 : _HEADER_BYTES]):
        data += await receive(under)
    return data


async def receive(under: trio.abc.Stream) -> bytes:
    """Return the next bytes of a handshake. Raises BrokenResourceError."""
    if not (data := await under.receive_some(READ_BYTES)):
        raise trio.BrokenResourceError("closed during the TLS handshake")
    return bytes(data)


async def _step(under: trio.abc.Stream, cipher: Cipher, shake: Callable[[bytes], bool], data: bytes) -> bool:
    """Process received bytes, and send the answer or the alert. Return True when the handshake is complete."""
    try:
        is_done = shake(data)
    except ssl.SSLError as error:
        with suppress(trio.BrokenResourceError):
            await under.send_all(cipher.outgoing.read())
        raise trio.BrokenResourceError(f"TLS: {cause(error)}") from None
    if cipher.outgoing.pending:
        await under.send_all(cipher.outgoing.read())
    return is_done
