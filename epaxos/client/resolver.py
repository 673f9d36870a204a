"""Looks up the host names of replicas, also when that takes longer than an attempt to connect may.

While the first name server is down, the C library needs 5 s for every lookup, and an attempt ends before that. So a
lookup goes on after the attempt that began it, and the next attempts use its late answer. A prompt answer is not
cached.
"""

import math
from collections.abc import Iterable
from contextvars import copy_context
from typing import Final

import trio

from epaxos.net import tcp
from epaxos.node.config import Address
from epaxos.runtime.nursery import bare_nursery

SLOW_S: Final = 0.5
"""An answer that takes this long is cached: it would use up half the time of a failover probe."""
CACHED_S: Final = 30.0
"""How long a late answer is used. A client may notice a changed address that much later."""

_LOOKUPS: Final = trio.lowlevel.RunVar[dict[str, "_Lookup"]]("lookups")
"""host -> its latest lookup, shared by the clients of one event loop."""


class _Lookup:
    """One lookup, in a task of its own. The task ends after `tcp.LOOKUP_US` at most, or with the event loop."""

    def __init__(self, address: Address) -> None:
        self.expires_s = math.inf
        self._found: list[str] | Exception = []
        self._done = trio.Event()
        trio.lowlevel.spawn_system_task(self._run, address, context=copy_context())

    async def _run(self, address: Address) -> None:
        began_s = trio.current_time()
        try:
            self._found = await tcp.look_up(address)
        except Exception as error:  # noqa: BLE001  # `hosts` raises it; here it would end the event loop
            self._found = error
        is_late = isinstance(self._found, list) and trio.current_time() - began_s >= SLOW_S
        self.expires_s = trio.current_time() + CACHED_S if is_late else -math.inf
        self._done.set()

    async def hosts(self) -> list[str]:
        await self._done.wait()
        if isinstance(self._found, Exception):
            raise self._found
        return self._found


def needs_name_server(address: Address) -> bool:
    """False for a numeric address and for `localhost`."""
    return not (address.host == "localhost" or ":" in address.host or address.host.replace(".", "").isdigit())


async def resolve(address: Address) -> list[str]:
    """Return the numeric addresses of a host. Raises OSError."""
    lookups = _LOOKUPS.get({})
    _LOOKUPS.set(lookups)
    if address.host not in lookups or lookups[address.host].expires_s <= trio.current_time():
        lookups[address.host] = _Lookup(address)
    return await lookups[address.host].hosts()


def is_resolving(address: Address) -> bool:
    """True while a lookup of the host runs, so that a later attempt may connect."""
    lookup = _LOOKUPS.get({}).get(address.host)
    return lookup is not None and lookup.expires_s == math.inf


async def prefetch(addresses: Iterable[Address], needed: int = 1) -> list[str]:
    """Look up all hosts, until `needed` are known or every lookup has ended. Return the errors so far.

    This is for a command of `epaxos` that tries each replica once. Such a command must not wait for every host,
    since the name servers of a lost region may be silent.
    """
    hosts = list(addresses)
    named = list(filter(needs_name_server, hosts))
    missing = needed - (len(hosts) - len(named))
    errors: list[str] = []

    async def look_up(address: Address) -> None:
        nonlocal missing
        try:
            await resolve(address)
        except OSError as error:
            errors.append(f"{address.host}: {error}")
        else:
            missing -= 1
            if not missing:
                nursery.cancel_scope.cancel()

    if missing > 0:
        async with bare_nursery() as nursery:
            for address in named:
                nursery.start_soon(look_up, address)
    return errors
