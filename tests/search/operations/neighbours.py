"""Bad neighbours: a client or a link misbehaves at one site, and the clients of the other sites must not notice.

The replica at that site gets a small memory limit, and what the neighbour makes it hold counts as its memory. Processor
time is free in virtual time, so a slow command is not a bad neighbour here.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Final

import trio

from epaxos.client import Word
from epaxos.client.link import encode
from epaxos.errors import EpaxosError
from epaxos.kv.server.connection import Connection
from epaxos.node.health.status import status_of
from tests.search.operations import findings
from tests.search.operations.connection import Socket
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation
from tests.search.operations.system import USUAL_BYTES
from tests.search.operations.world import CONNECTIONS, PASSWORD, Feature, World

ROOM_BYTES: Final = 4_000_000
"""The room below the memory limit at the neighbour's site. A neighbour that hoards tries to make it hold more."""
SLACK_S: Final = 0.03
"""The median of the other sites may double, and grow by this much: a few syncs."""
_CROWD: Final = 12
"""The connections of a neighbour that hoards."""
_PART_BYTES: Final = 50_000
_PARTS: Final = 8
"""What each of them hoards."""
_WINDOW_BYTES: Final = 1 << 14
_PACKET_BYTES: Final = 1_400
_WRITES: Final = 5

Words = tuple[Word, ...]


class Neighbour:
    """A program with connections to one replica. It reads no reply unless it is told to."""

    def __init__(self, world: World, host: Host) -> None:
        self.world, self.host = world, host
        self.sockets: list[Socket] = []
        self._kept: Counter[Socket] = Counter()

    async def connect(self, count: int, *commands: Words) -> list[Socket]:
        """Open connections that log in and send these commands."""
        sockets = [await self.world.network.dial(*self.host.client) for _ in range(count)]
        self.sockets += sockets
        for socket in sockets:
            socket.set_window(_WINDOW_BYTES)
            await _send(socket, b"".join(map(encode, [("AUTH", PASSWORD)] * self.world.has_password + [*commands])))
        await trio.sleep(0.3)
        return sockets

    async def hoard(self, sockets: Sequence[Socket], data: Callable[[bytes], bytes]) -> None:
        """Send data that the replica has to keep. `data` wraps a part that is new each time."""
        for part in range(_PARTS):
            for socket in sockets:
                await _send(socket, data(b"%d" % part * _PART_BYTES))
                await trio.sleep(0.01)
                self._kept[socket] += _PART_BYTES

    def held_bytes(self) -> int:
        """Return what the replica holds for the connections that it has not closed. Of input it takes our own count."""
        ends = [(socket, socket.other.endpoint) for socket in self.sockets]
        return sum(self._kept[socket] + end.unsent for socket, end in ends if isinstance(end, Connection))


async def _send(socket: Socket, data: bytes) -> None:
    with suppress(trio.BrokenResourceError):  # the replica may close a neighbour's connection
        await socket.send_all(data)


# -------------------------------------------------------------------------------------------------------------- clients


async def _listener(neighbour: Neighbour, listen: Words, tell: Words, *, reads: bool = False) -> None:
    sockets = await neighbour.connect(_CROWD, listen)
    (teller,) = await neighbour.connect(1)
    for _ in range(2 * _PARTS):
        await _send(teller, encode(tell))
        await trio.sleep(0.1)
        for socket in sockets if reads else ():
            with trio.move_on_after(0.001):
                await socket.receive_some()


async def _huge_replies(neighbour: Neighbour) -> None:
    await neighbour.connect(1, ("SET", "huge", bytes(_PART_BYTES)))
    await neighbour.connect(2, *[("GET", "huge")] * (_CROWD * _PARTS))


async def _blocked_clients(neighbour: Neighbour) -> None:
    await neighbour.connect(_CROWD, ("BLPOP", "jobs", 0), *[("BLPOP", "jobs", 0)] * _PARTS)
    await neighbour.connect(1, *[("RPUSH", "jobs", bytes(_PART_BYTES))] * _CROWD)


async def _open_transactions(neighbour: Neighbour) -> None:
    await neighbour.hoard(await neighbour.connect(_CROWD, ("MULTI",)), lambda part: encode(("SET", "queued", part)))


async def _watched_keys(neighbour: Neighbour) -> None:
    await neighbour.hoard(await neighbour.connect(_CROWD), lambda part: encode(("WATCH", part)))


async def _unfinished_commands(neighbour: Neighbour) -> None:
    sockets = await neighbour.connect(_CROWD)
    for socket in sockets:
        await _send(socket, b"*%d\r\n$4\r\nPING\r\n" % (2 * _PARTS))
    await neighbour.hoard(sockets, lambda part: b"$%d\r\n%b\r\n" % (len(part), part))


async def _stuck_backup(neighbour: Neighbour) -> None:
    await neighbour.connect(1, ("EPAXOS", "BACKUP", "BEGIN"))
    await neighbour.connect(1, *[("SET", "ballast", bytes(_PART_BYTES))] * _PARTS)


async def _flood(neighbour: Neighbour, command: Callable[[int], Words], count: int) -> None:
    (socket,) = await neighbour.connect(1)
    socket.set_window(None)
    for burst in range(_PARTS):
        await _send(socket, b"".join(encode(command(burst * count + at)) for at in range(count)))
        await trio.sleep(0.05)


async def _connections(neighbour: Neighbour) -> None:
    await neighbour.connect(2 * CONNECTIONS)


_MESSAGE: Final = ("PUBLISH", "news", bytes(_PART_BYTES))
_CLIENTS: Final[dict[str, Callable[[Neighbour], Awaitable[None]]]] = {
    "stuck subscribers": partial(_listener, listen=("SUBSCRIBE", "news"), tell=_MESSAGE),
    "slow subscribers": partial(_listener, listen=("SUBSCRIBE", "news"), tell=_MESSAGE, reads=True),
    "stuck watchers": partial(_listener, listen=("PSUBSCRIBE", "__key*:k*"), tell=("SET", b"k" * _PART_BYTES, "")),
    "stuck blocked clients": _blocked_clients,
    "a stuck backup": _stuck_backup,
    "huge replies": _huge_replies,
    "open transactions": _open_transactions,
    "watched keys": _watched_keys,
    "unfinished commands": _unfinished_commands,
    "a long pipeline": partial(_flood, command=lambda number: ("SET", f"bulk{number % 500}", number), count=2_000),
    "a flood of scripts": partial(_flood, command=lambda number: ("EVAL", f"return {number}", 0), count=20),
    "a flood of sessions": partial(_flood, command=lambda number: ("EPAXOS", "SESSION", "OPEN"), count=20),
    "a flood of connections": _connections,
}
_SMALL_PACKETS: Final = "links that drop large packets"
_LINKS: Final = (_SMALL_PACKETS, "links that only send", "links that only receive")
KINDS: Final = (*_CLIENTS, *_LINKS)


# ----------------------------------------------------------------------------------------------------------- the checks


async def visit(world: World, kind: str) -> None:
    """Let a bad neighbour of this kind loose on a healthy cluster. Raises Violation if another site notices."""
    voters = world.cluster.voters
    if Feature.OBJECT in world.features or not world.is_healthy or len(voters) < 2:
        return
    if kind in _CLIENTS and not world.retains_log:  # any load then sends the slowest replica to fetch, and to restart
        return
    host = world.rng.choice(voters)
    world.tell(f"-- a bad neighbour of {host}: {kind}")
    others = [each for each in voters if each is not host]
    await (_bad_links if kind in _LINKS else _bad_client)(world, kind, host, others)


async def _bad_client(world: World, kind: str, host: Host, others: list[Host]) -> None:
    neighbour, file = Neighbour(world, host), host.file.read_text()
    limit_bytes = USUAL_BYTES + ROOM_BYTES
    await findings.reload(world, {host: file.replace("[limits]\n", f"[limits]\nmemory_bytes = {limit_bytes}\n")})
    usual_s = {each: median([await _write(world, each, "nothing") for _ in range(_WRITES)]) for each in others}
    host.clients_bytes, is_over = neighbour.held_bytes, trio.Event()

    async def keep_writing(other: Host) -> None:
        took_s = []
        while not is_over.is_set():
            took_s.append(await _write(world, other, f"{kind} at {host}"))
            await trio.sleep(0.1)
        took_s += [await _write(world, other, f"{kind} at {host}") for _ in range(_WRITES)]
        if median(took_s) > 2 * usual_s[other] + SLACK_S:
            times = f"{median(took_s):.3f} s, not {usual_s[other]:.3f}"
            raise Violation(f"a bad neighbour slows another site: {other} takes {times}, beside {kind} at {host}")

    async with trio.open_nursery() as nursery:
        for other in others:
            nursery.start_soon(keep_writing, other)
        await _CLIENTS[kind](neighbour)
        is_over.set()
    for socket in neighbour.sockets:
        socket.reset()
    await world.must(partial(world.writes, host), f"a site does not recover from a bad neighbour: {kind} at {host}")
    await findings.reload(world, {host: file})


async def _write(world: World, host: Host, beside: str) -> float:
    """Write more than one packet to a key of this site, and return how long that took. Raises Violation."""
    began_s = trio.current_time()
    try:
        await world.clients[host].execute("SET", f"of {host.name}", world.noise.randbytes(2 * _PACKET_BYTES))
    except EpaxosError as error:
        raise Violation(f"a bad neighbour fails a write of another site: {host}, beside {beside}: {error}") from None
    return trio.current_time() - began_s


async def _bad_links(world: World, kind: str, host: Host, others: list[Host]) -> None:
    """The others may need an election, or the end of a lease. From then on none of their writes fails.

    The sites write in turn, so that each must serve without the help of another site's traffic. They write at once only
    beside a leader that drops large packets: each of its links fails with its first large message, and the leader stays
    while it hears a majority.
    """
    if not world.cluster.has_quorum(others):
        return
    for other in others:
        there, back = world.network.path(host, other), world.network.path(other, host)
        if kind == _SMALL_PACKETS:
            there.packet_bytes_max = back.packet_bytes_max = _PACKET_BYTES
        else:
            (back if kind == "links that only send" else there).stalled = True
        world.trouble(kind, [host, other], partial(world.network.heal, host, other))

    async def write_in_turn(sites: list[Host], served: list[Host]) -> None:
        with suppress(Violation):
            for site in sites * _WRITES:
                await _write(world, site, kind)
                await trio.sleep(0.2 * len(others) / len(sites))
            served += sites

    async def all_serve() -> bool:
        served: list[Host] = []
        async with trio.open_nursery() as nursery:
            for sites in [[each] for each in others] if kind == _SMALL_PACKETS and _leads(host) else [others]:
                nursery.start_soon(write_in_turn, sites, served)
        return len(served) == len(others)

    await world.must(all_serve, f"a bad neighbour stops the other sites: {kind} at {host}")
    world.heal(world.troubles)


def _leads(host: Host) -> bool:
    """True if the replica of this host takes itself for the leader."""
    driver = None if host.replica is None else host.replica.driver
    return driver is not None and status_of(driver)["detail"].get("leader") == driver.engine.lane
