"""Send one command to a replica, and show its reply."""

import os
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

import trio

from epaxos.client import Client
from epaxos.client.failover import PROBE_TIMEOUT_S, ROLE, serves
from epaxos.client.resolver import prefetch
from epaxos.command import MAX_KEY_BYTES, MAX_PACKED_BYTES
from epaxos.errors import ConfigError, EpaxosError, Rejected, Unknown
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking, Foreign, Local, ParseLimits, Refused
from epaxos.node.config import Config

ANY_SIZE: Final = ParseLimits(MAX_KEY_BYTES, MAX_PACKED_BYTES, 1, MAX_PACKED_BYTES)
"""The limits for a command that this process parses itself."""


def ask(config: Config, at: str | None, args: tuple[str, ...], *, timeout_s: float) -> Any:
    """Return the reply to `args`, with text for bytes, from the replica named `at` or the first that is ready.

    Raises what `Client.execute` raises, ConfigError for a command that changes a connection, and Unknown if there is no
    reply in time.
    """
    if at is not None:
        config = config.only(at)
    return as_text(trio.run(_ask, config, args, timeout_s))


async def _ask(config: Config, args: tuple[str, ...], timeout_s: float) -> Any:
    deadline_s = trio.current_time() + timeout_s
    with trio.move_on_at(deadline_s) as lookups:
        if len(errors := await prefetch(each.client for each in config.replicas)) == config.n:
            raise Rejected("no_quorum", f"no replica can be reached ({'; '.join(errors)})")
    if lookups.cancelled_caught:
        raise Rejected("no_quorum", f"no answer from the name servers within {timeout_s:g} s")
    with trio.move_on_at(deadline_s):
        async with Client(config, await first_ready(config), retry_ms=0) as client:
            try:
                return await client.execute(*map(os.fsencode, args))
            except ValueError as error:
                raise ConfigError(str(error)) from None
    raise Unknown(f"no reply within {timeout_s:g} s")


async def first_ready(config: Config, without: Collection[str] = ()) -> str | None:
    """Return the first replica that is ready, if there is a choice. The command is sent once, and cannot fail over."""
    for name in [each for each in config.names if each not in without] if config.n > 1 else ():
        with trio.move_on_after(PROBE_TIMEOUT_S), suppress(EpaxosError):
            async with Client(config.only(name), retry_ms=0) as client:
                if serves(await client.execute(*ROLE)):
                    return name
    return None


def keys_of(args: tuple[str, ...]) -> list[str]:
    """Return the keys of a replicated command. A malformed one has none."""
    planned = plan(list(map(os.fsencode, args)), ANY_SIZE)
    command = planned.first if isinstance(planned, Blocking) else planned
    return [] if isinstance(command, Refused | Local | Foreign) else [os.fsdecode(entry.key) for entry in command]


def as_text(reply: Any) -> Any:
    """Return a reply with text for bytes."""
    if isinstance(reply, bytes):
        return reply.decode(errors="backslashreplace")
    return [as_text(each) for each in reply] if isinstance(reply, list) else reply


def shown(reply: Any) -> str:
    """Return a reply for people: lists with one element a line, a null reply as `(nil)`."""
    if isinstance(reply, list):
        return "\n".join(f"{at}) {shown(each)}" for at, each in enumerate(reply, start=1))
    return "(nil)" if reply is None else str(reply)
