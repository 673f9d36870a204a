"""Rolling deploys: the capabilities of a replicated class, and whether a replica with others can run a call.

Capabilities are the compressed CBOR map `{"methods": {name: [parameter, …]}, "names": [name, …]}`. A parameter is
`[name, kind, default]`, and the names are those of the types, fields and enum members that the class can decode.
`peers/capabilities.py` exchanges them, and `Caller` checks each write against those that differ from its own.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Mapping
from inspect import Parameter, Signature
from typing import Any, Final

import cbor2

from epaxos.embedding.schema import Schema
from epaxos.embedding.values import SCALARS, lacking

_KIND: Final[Any] = type(Parameter.KEYWORD_ONLY)


def capabilities_of(schema: Schema) -> bytes:
    """Return the capabilities of a class. Reads are left out, since no other replica needs to run them."""
    methods = {
        name: [[each.name, int(each.kind), _default(each)] for each in method.signature.parameters.values()]
        for name, method in sorted(schema.logged.items())
        if method.writes
    }
    return zlib.compress(cbor2.dumps({"methods": methods, "names": sorted(schema.codec.names())}))


def _default(parameter: Parameter) -> str | None:
    """Return a text for a default that is equal at two replicas if the defaults are, or None if there is none."""
    if parameter.default is Parameter.empty:
        return None
    return repr(parameter.default) if type(parameter.default) in SCALARS else type(parameter.default).__name__


@functools.lru_cache(maxsize=16)
def _read(capabilities: bytes) -> tuple[dict[str, Signature], frozenset[str]]:
    """Return the signatures, whose defaults are the texts of `_default`, and the names."""
    found = cbor2.loads(zlib.decompress(capabilities))
    signatures = {
        method: Signature([Parameter(name, _KIND(kind), default=text or Parameter.empty) for name, kind, text in rows])
        for method, rows in found["methods"].items()
    }
    return signatures, frozenset(found["names"])


def obstacle(schema: Schema, call: bytes, voters: Mapping[str, bytes]) -> str:
    """Return why some of the voters, which have these capabilities, cannot run a call. Return "" if all can."""
    decoded = cbor2.loads(call)
    found = {voter: why for voter, theirs in sorted(voters.items()) if (why := _lacking(schema, call, decoded, theirs))}
    if not found:
        return ""
    causes = "; ".join(f"{voter} {why}" for voter, why in found.items())
    return f"not every voter can run this call of {schema.logged[decoded[0]]} yet: {causes}. Finish the deploy first"


def _lacking(schema: Schema, call: bytes, decoded: list[Any], capabilities: bytes) -> str:
    signatures, names = _read(capabilities)
    method = schema.logged[decoded[0]]
    args, kwargs = range(len(decoded[1])), {name: name for name in decoded[2]} if len(decoded) > 2 else {}
    if (signature := signatures.get(decoded[0])) is None:
        return "lacks the method"
    try:
        theirs = signature.bind(*args, **kwargs).arguments
    except TypeError as error:
        return f"has other parameters ({error})"
    own = method.bind(args, kwargs).arguments
    for name, parameter in method.signature.parameters.items():
        if name not in signature.parameters or parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            continue
        if own.get(name) != theirs.get(name):
            return f"has `{name}` in another place (pass the arguments by name)"
        if name not in own and _default(parameter) != signature.parameters[name].default:
            return f"has another default for `{name}` (pass it)"
    return f"lacks {missing}" if (missing := lacking(names, call)) else ""
