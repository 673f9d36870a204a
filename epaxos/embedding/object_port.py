"""The commands of `connect` on the client port. Sessions and probes are those of the native client.

A call arrives as data. The replica decodes it, and proposes it as its own: with its keys, its time and its revision. So
a client reaches only marked methods, and can put nothing into the log that the class of the replicas does not accept.
"""

from __future__ import annotations

from typing import Any, Final

import cbor2
import trio

from epaxos.config.security import UserConfig
from epaxos.embedding.caller import Caller, NoEffect
from epaxos.embedding.encoding.foresight import unreadable
from epaxos.embedding.signatures import difference
from epaxos.embedding.values import VALUES_SINCE, UnknownType
from epaxos.errors import Refused, Rejected, Unknown
from epaxos.security.users import no_permission
from epaxos.sessions.session import Session, close_session
from epaxos.sessions.stamps import SessionId, check_number
from epaxos.shell import admin

INVOKE: Final = b"INVOKE"
"""`INVOKE call signature read|stale|write`. A write comes inside `EPAXOS CALL`.

The call of a write may have a fourth item, which 0.4.0 ignores: what its worker finds `readable` in the result.
"""
NO_EFFECT: Final = "NOEFFECT"
"""The code of the reply to a write whose number is used up, and has had no effect. A reason for that may follow."""
_GRACE_S: Final = 1.0
"""The port gives up this much later than the engine, which alone knows whether a command was proposed."""


class ObjectPort:
    """Answers the clients of one replica, through all of its incarnations."""

    def __init__(self) -> None:
        self.caller: Caller | None = None
        """None before the block of `replicate` has begun, and from the beginning of its stop."""

    def takes(self, args: list[bytes]) -> bool:
        """True for the commands of `answer`."""
        return args[0] in (INVOKE, b"EXISTS", b"INFO") or args[:2] in ([b"EPAXOS", b"CALL"], [b"EPAXOS", b"SESSION"])

    async def answer(self, args: list[bytes], user: UserConfig) -> bytes:
        """Return the reply to one command."""
        if user.prefixes:
            return b"-NOPERM a user with prefixes cannot call an object, whose keys do not limit what a method does\r\n"
        if args[0] == b"EPAXOS" and not user.is_free:
            return no_permission(user, "write")
        try:
            if self.caller is None:
                raise Rejected("closed", "the replica is starting or stopping")
            with trio.move_on_after(self.caller.replica.config.limits.request_timeout_ms / 1e3 + _GRACE_S):
                return await _answer(self.caller, args)
            raise Unknown("no result in time")
        except NoEffect as error:
            return _error(NO_EFFECT, error)
        except Rejected as error:
            return _error("REJECTED", f"{error}: not applied")
        except Unknown as error:
            return _error("UNKNOWN", f"{error}: may or may not have been applied")
        except (Refused, ValueError) as error:
            return _error("ERR", error)


async def _answer(caller: Caller, args: list[bytes]) -> bytes:
    replica = caller.replica
    match args:
        case [b"EPAXOS", b"SESSION", b"OPEN"]:
            async with replica.session(close=False) as session:
                return _bulk(session.id.encode())
        case [b"EPAXOS", b"SESSION", b"CLOSE", handle]:
            await close_session(replica.dispatcher, SessionId.parse(handle.decode()))
            return admin.OK
        case [b"EPAXOS", b"CALL", handle, number, floor, b"INVOKE", call, signature, b"write"]:
            last = check_number(int(floor), first=0)
            session = Session(replica.dispatcher, SessionId.parse(handle.decode()), last=last, fifo=False)
            call, keys = _own(caller, call, signature, writes=True)
            return _bulk(await caller.write_once(session, check_number(int(number)), call, keys))
        case [b"INVOKE", call, signature, b"read" | b"stale" as kind]:
            call, keys = _own(caller, call, signature, writes=False)
            return _bulk(await caller.read_once([call], keys, stale=kind == b"stale"))
        case [b"EXISTS", _]:  # the probes of `client/failover.py`
            if why_not := replica.dispatcher.driver.readiness.why_not():
                raise Rejected("no_quorum", why_not)
            return b":0\r\n"
        case [b"INFO", _]:
            return _bulk(b"role:slave" if replica.dispatcher.driver.readiness.why_not() else b"role:master")
    return admin.error("this replica runs a replicated object: call it through `epaxos.connect`")


def _own(caller: Caller, call: bytes, signature: bytes, *, writes: bool) -> tuple[bytes, list[bytes]]:
    """Return a client's call as the class of this replica encodes it, and its keys. Raises Rejected."""
    schema, at = caller.schema, f"at {caller.replica.name}"
    if caller.is_legacy():
        raise Rejected(
            "busy", f"clients need cluster version {VALUES_SINCE}: wait until a majority has met, or finish the upgrade"
        )
    try:
        name, *rest = cbor2.loads(call)
        if (method := schema.logged.get(name)) is None:
            raise Rejected("too_new", f"{at}, {schema.cls.__name__} has no marked method {name!r:.80}")
        if method.writes != writes:
            raise Rejected("too_new", f"{at}, {method} {'writes' if method.writes else 'only reads'}")
        args: Any = tuple(schema.codec.restore(rest[0]))
        kwargs: Any = dict(schema.codec.restore(rest[1])) if rest[1:] else {}
        if why := difference(signature, method.encoded_signature, args, kwargs, schema.codec):
            raise Rejected("too_new", f"{at}, {method} {why}")
        if rest[2:] and (why := unreadable(schema, method, rest[2])):
            raise Rejected("too_new", f"{at}, {method} {why}: deploy that class to the worker")
        return method.encode(args, kwargs)
    except Rejected:
        raise
    except UnknownType as error:
        raise Rejected("too_new", f"{at}, {error}") from None
    except Exception as error:  # noqa: BLE001  # the bytes are a client's
        raise Rejected("malformed", f"{error!r:.200}") from None


def _bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def _error(code: str, text: object) -> bytes:
    return f"-{code} {' '.join(str(text).split())}\r\n".encode(errors="backslashreplace")
