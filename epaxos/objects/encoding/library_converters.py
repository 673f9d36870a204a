"""Converters for IP addresses, and for the URLs and secrets of pydantic.

They are not built-in forms, so they are among `Codec.names`: a result with one is refused to a worker that lacks it.
Signatures and stored annotations omit them, so that an upgrade of epaxos does not look like a change of the class.
"""

import ipaddress
import sys
from contextlib import suppress
from functools import partial
from typing import Any, Final

from epaxos.objects.encoding.type_forms import Converter, Form, converted_form

STANDARD_MODULES: Final = ("ipaddress", "pydantic", "pydantic_core")
"""The modules that have these classes under their own names."""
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


def standard_form(kind: type, converter: Converter) -> Form:
    """Return the form for one of these converters. From pydantic 2.10 on, the class of a URL has constraints."""
    form = converted_form(kind, converter, {})._replace(is_standard=True)
    return form._replace(fallback=partial(_exact_url, kind, form)) if hasattr(kind, "_constraints") else form


def _exact_url(kind: Any, form: Form, items: list[Any]) -> Any:
    """Return the URL with exactly this text. Its class may add a slash, or refuse it since escapes made it too long."""
    (text,), core = items, sys.modules["pydantic_core"]
    with suppress(ValueError):
        if str(url := kind(text)) == text:
            return url
    url, parse = object.__new__(kind), core.MultiHostUrl if hasattr(kind, "hosts") else core.Url
    for options in {}, {"preserve_empty_path": True}:
        with suppress(Exception):  # pydantic has the option from 2.12 on, and a later release may lack `_url`
            url._url = parse(text, **options)
            if str(url) == text:
                return url
    return form.build(items)
