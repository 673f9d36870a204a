"""A private equality test: replicas learn whether they hold the same secret, and nothing else about it.

A hash of a password, even a slow one, would let any reader of a link guess offline. This is the exchange of SPEKE
instead: Diffie-Hellman with a generator that is derived from the secret. Two replicas reach the same key only if their
secrets are equal. A reader of the link can test no guess. A peer can test one for each challenge that it sends.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import Final, NamedTuple

_PRIME: Final = int(
    "FFFFFFFFFFFFFFFFC90FDAA22168C234C4C6628B80DC1CD129024E088A67CC74020BBEA63B139B22514A08798E3404DDEF9519B3"
    "CD3A431B302B0A6DF25F14374FE1356D6D51C245E485B576625E7EC6F44C42E9A637ED6B0BFF5CB6F406B7EDEE386BFB5A899FA5"
    "AE9F24117C4B1FE649286651ECE45B3DC2007CB8A163BF0598DA48361C55D39A69163FA8FD24CF5F83655D23DCA3AD961C62F356"
    "208552BB9ED529077096966D670C354E4ABC9804F1746C08CA18217C32905E462E36CE3BE39E772C180E86039B2783A2EC07A28F"
    "B5C55DF06F4C52C9DE2BCBF6955817183995497CEA956AE515D2261898FA051015728E5A8AACAA68FFFFFFFFFFFFFFFF",
    16,
)
"""The safe prime of group 14 in RFC 3526."""
_BYTES: Final = 256
_EXPONENT_BITS: Final = 256


class Responses(NamedTuple):
    """Both sides of one exchange. Each is the id of the challenge that it answers, a colon, and a proof of the key."""

    own: str
    expected: str
    """The response of a peer that holds the same secret."""

    def verdict(self, theirs: tuple[str, ...]) -> bool | None:
        """Return whether the secrets are equal, or None if none of a peer's responses answers this replica."""
        prefix = self.expected.partition(":")[0]
        return self.expected in theirs if any(each.startswith(prefix) for each in theirs) else None


class EqualityTest:
    """One replica's side of the exchange with any number of peers."""

    def __init__(self, secret: bytes) -> None:
        # An even exponent keeps every power in the subgroup of prime order, whatever a peer sends.
        self._exponent = 2 * (1 + secrets.randbits(_EXPONENT_BITS))
        self.challenge = self._power(hashlib.shake_256(b"epaxos equality test" + secret).digest(2 * _BYTES))
        """The value that all peers are sent."""

    def respond(self, challenge: bytes) -> Responses:
        """Return the responses for the challenge of a peer. This takes a few milliseconds."""
        key = self._power(challenge)
        return Responses(_response(challenge, key), _response(self.challenge, key))

    def _power(self, base: bytes) -> bytes:
        return pow(int.from_bytes(base), self._exponent, _PRIME).to_bytes(_BYTES)


def _response(challenge: bytes, key: bytes) -> str:
    return f"{hashlib.sha256(challenge).hexdigest()[:12]}:{hashlib.sha256(key + challenge).hexdigest()[:24]}"
