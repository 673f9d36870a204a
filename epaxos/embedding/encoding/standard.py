"""Converters for the IP addresses, URLs and secrets that a program's annotations name.

They are not built-in forms, so they are among `Codec.names`: a call with one is refused while a voter cannot read it.
Signatures and stored annotations omit them, so that an upgrade of epaxos does not look like a change of the class.
"""

from __future__ import annotations

import ipaddress
from typing import Any, Final

from epaxos.embedding.encoding.forms import Converter

_ANY_IP: Final[dict[str, tuple[type, ...]]] = {
    "IPvAnyAddress": (ipaddress.IPv4Address, ipaddress.IPv6Address),
    "IPvAnyInterface": (ipaddress.IPv4Interface, ipaddress.IPv6Interface),
    "IPvAnyNetwork": (ipaddress.IPv4Network, ipaddress.IPv6Network),
}
"""The annotations of pydantic whose values have one of two other classes."""
_URLS: Final = frozenset({"_BaseUrl", "_BaseMultiHostUrl", "Url", "MultiHostUrl"})


def standard_converters(kind: Any) -> dict[type, Converter]:
    """Return the converters for the values of an annotation. Most have none."""
    if not isinstance(kind, type):
        return {}
    if any(kind in pair for pair in _ANY_IP.values()):
        return {kind: (str, kind)}
    if not kind.__module__.startswith(("pydantic.", "pydantic_core")):
        return {}
    if kind.__name__ in ("SecretStr", "SecretBytes"):
        return {kind: (lambda secret: secret.get_secret_value(), kind)}
    is_url = any(base.__name__ in _URLS for base in kind.__mro__)
    return {each: (str, each) for each in ((kind,) if is_url else _ANY_IP.get(kind.__name__, ()))}
