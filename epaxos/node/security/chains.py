"""The verification of a certificate chain outside of its handshake.

A connection outlives the handshake that verified it, and a resumed TLS 1.2 session has no such handshake. `ssl` cannot
verify a chain by itself, and comparing names would take a new CA for an old one of the same name. So the chain is shown
to OpenSSL in a TLS 1.2 handshake in memory, which is abandoned before the proof of the private key.
"""

import ssl
from functools import cache
from typing import Final

from epaxos.net.encrypted import RECORD_BYTES, Certificate, Chain, Cipher

NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's verify flag that ignores the dates of certificates."""
_HANDSHAKE_RECORD: Final = b"\x16\x03\x03"
_CERTIFICATE_MESSAGE: Final = b"\x0b"
"""See RFC 5246, sections 6.2.1 and 7.4.2."""


def verify(context: ssl.SSLContext, chain: Chain) -> list[Certificate]:
    """Return the path from a client's certificate to a CA that a server's context trusts. Raises SSLError."""
    server = Cipher(context)
    server.shake(_client_hello())
    message = _CERTIFICATE_MESSAGE + _sized(_sized(b"".join(_sized(each, 3) for each in chain), 3), 3)
    for at in range(0, len(message), RECORD_BYTES):
        server.shake(_HANDSHAKE_RECORD + _sized(message[at : at + RECORD_BYTES], 2))
    if not (path := server.verified_path()):
        raise ssl.SSLError("the chain was not verified")
    return path


def is_trusted(context: ssl.SSLContext, chain: Chain) -> bool:
    """True if `verify` accepts the chain."""
    try:
        verify(context, chain)
    except ssl.SSLError:
        return False
    return True


@cache
def _client_hello() -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # TLS 1.3 encrypts the chain
    client = Cipher(context)
    client.shake(b"")
    return client.outgoing.read()


def _sized(data: bytes, length_bytes: int) -> bytes:
    return len(data).to_bytes(length_bytes) + data
