"""Failure detection: tell a failed replica from a slow command, a slow link or a slow cluster.

A missing reply only raises a suspicion. The client then *probes* the suspect: it sends a question over another
connection. A little later it also probes all other replicas. It fails over if another replica serves and the suspect
does not. `docs/decisions/store.md` gives the reasons.
"""

import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, NamedTuple

import trio

from epaxos.client.link import Link
from epaxos.client.login import TooManyClients
from epaxos.ids import ReplicaId

SUSPECT_S: Final = 0.5
"""The silence after which a replica that owes a reply is probed."""
HEAD_START_S: Final = 0.5
"""How long only the suspect is probed. A healthy suspect answers within this time, so no other replica is asked."""
PROBE_TIMEOUT_S: Final = 1.0
"""The least time that the suspect gets to answer its probe. If twice the time that another replica needed is longer,
the suspect gets that instead."""
PAUSE_S: Final = 0.5
"""The pause between two rounds of probes."""

QUESTION: Final = ("EXISTS", "")
"""The usual question of a probe: a read, which needs a quorum. PING would not do, as a cut-off replica answers it."""
ROLE: Final = ("INFO", "replication")
"""The question of a probe while large or blocking commands are in flight: it asks whether the replica is ready.

The replica answers it alone, so large values on the peer links cannot delay the reply. The drawback is that the client
leaves a cut-off replica only once that replica has noticed that it is cut off.
"""
ROLE_AND_ROOM: Final = (*ROLE, "clients")
"""As `ROLE`, for a probe whose connection may be kept. It also asks how full the replica's port is."""
_CLIENTS: Final = re.compile(rb"connected_clients:(\d+)\s+maxclients:(\d+)")

Probe = Callable[[ReplicaId, tuple[str, ...]], Awaitable[Link | None]]
"""Ask a replica over an idle connection. Return the connection if the replica serves. Raises TooManyClients."""


def serves(reply: Any) -> bool:
    """True if this reply to `QUESTION` or `ROLE` is that of a replica that serves."""
    return isinstance(reply, int) or (isinstance(reply, bytes) and b"role:slave" not in reply)


def has_room(reply: Any) -> bool:
    """True if this reply to `ROLE_AND_ROOM` shows that a kept connection keeps no other client out.

    At most a quarter of the port may be in use, since the users with the role `read` get only half of it.
    """
    found = _CLIENTS.search(reply) if isinstance(reply, bytes) else None
    return found is not None and 4 * int(found[1]) <= int(found[2])


class Verdict(NamedTuple):
    """The result of one round of probes."""

    is_alive: bool = False
    """True if the suspect passed its probe."""
    better: Link | None = None
    """If the suspect failed, a connection to the replica that served first, if any. The caller uses or closes it."""


async def examine(
    probe: Probe,
    suspect: ReplicaId,
    question: tuple[str, ...],
    others: Iterable[ReplicaId],
    keep: Callable[[Link], None],
) -> Verdict:
    """Probe the suspect with `question`, and the other replicas unless it answers soon.

    If the suspect passes, `keep` gets the connection to it.
    """
    began_s = trio.current_time()
    verdict = Verdict()

    async def ask_other(at: ReplicaId) -> None:
        nonlocal verdict
        await trio.sleep(HEAD_START_S)
        asked_s = trio.current_time()
        try:
            link = await probe(at, QUESTION)
        except TooManyClients:
            return
        if link is None:
            return
        links.append(link)
        if verdict == Verdict():
            verdict = Verdict(better=link)
            nursery.cancel_scope.deadline = began_s + max(PROBE_TIMEOUT_S, 2 * (trio.current_time() - asked_s))

    async def is_alive() -> bool:
        try:
            link = await probe(suspect, question)
        except TooManyClients:
            return True
        if link is not None:
            keep(link)
        return link is not None

    links: list[Link] = []
    try:
        async with trio.open_nursery() as nursery:
            for at in others:
                nursery.start_soon(ask_other, at)
            if await is_alive():
                verdict = Verdict(is_alive=True)
                nursery.cancel_scope.cancel()
        if verdict.better is not None:
            links.remove(verdict.better)
        return verdict
    finally:
        for link in links:
            link.end()
