"""A life of hundreds of short runs, as of a periodic job. Every run writes, and afterwards nothing has piled up."""

import threading
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from typing import Final

import trio

from tests.search.operations.connection import Socket
from tests.search.operations.embedded.callers import call_impatiently
from tests.search.operations.embedded.life import SERVES_WITHIN_S, Life, handle_of
from tests.search.operations.embedded.lists import Lists, StoredLists
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import demand

RUNS: Final = 200
"""The number of starts in such a life, at all sites together."""
SESSIONS: Final = 24
"""`limits.sessions` in such a life. The runs would fill the table several times."""
_FIRST_ROUNDS: Final = 5
"""After this many rounds, the cluster holds what it needs."""
_SLACK: Final = 3
"""A later count may be this much higher, since it may catch a link or a task that is just ending."""
_REST_S: Final = 3
_DESCRIPTORS: Final = Path("/dev/fd")


async def run_briefly(life: Life, runs: int = RUNS) -> None:
    """Run the programs of one voter or of all again and again. Each run writes once, and is stopped or killed."""
    life.is_calm = True
    if life.machine is StoredLists:  # the search for its database takes most of each start
        life.machine = Lists
    for host in life.voters:
        host.file.write_text(host.file.read_text().replace("[limits]\n", f"[limits]\nsessions = {SESSIONS}\n"))
    await life.must_serve()
    hosts = life.rng.sample(life.voters, life.rng.choice([1, len(life.voters)]))
    life.tell(f"{runs} short runs at {', '.join(map(str, hosts))}")
    early: dict[str, int] = {}
    for number in range(runs // len(hosts)):
        await life.stop(*hosts)
        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(_run, life, host)
        if number % _FIRST_ROUNDS == 0:  # or each start would replay all earlier runs
            await life.at(hosts[0], lambda replica: replica.snapshot(fresh=True))
        if number == _FIRST_ROUNDS:
            await trio.sleep(_REST_S)
            early = _count(life)
    await trio.sleep(_REST_S)
    for what, count in _count(life).items():
        demand(count <= early[what] + _SLACK, f"short runs pile up {what}: {count}, after {early[what]} at first")
    sessions = max(replica.status()["sessions"] for replica in filter(None, map(handle_of, life.voters)))
    demand(sessions < 0.8 * SESSIONS, f"short runs pile up sessions: {sessions} of {SESSIONS}")


async def _run(life: Life, host: Host) -> None:
    """Start a program, and return once it has written. Its first caller may give up, and its last may still wait."""
    life.start(host)
    with trio.move_on_after(SERVES_WITHIN_S):
        while handle_of(host) is None:  # noqa: ASYNC110  # a process has no event for it
            await trio.sleep(0.01)
    if life.noise.random() < 0.3:
        await call_impatiently(life, host, "propose with retries", 0.3 * life.noise.random())
    has_written = await call_impatiently(life, host, "propose with retries", SERVES_WITHIN_S)
    demand(has_written, f"a short run does not write: at {host}")
    if life.noise.random() < 0.3:
        life.nursery.start_soon(call_impatiently, life, host, "propose with retries", SERVES_WITHIN_S)


def _count(life: Life) -> dict[str, int]:
    """Count what the cluster holds."""
    return {
        "tasks": trio.lowlevel.current_statistics().tasks_living,
        "threads": threading.active_count(),
        "connections": sum(end.is_open for end in _ends(life)),
        "open files": len(list(_DESCRIPTORS.iterdir())) if _DESCRIPTORS.is_dir() else 0,
        "files": len(list(Path().rglob("*"))),
    }


def _ends(life: Life) -> Iterator[Socket]:
    """Yield both ends of each connection that was ever made between voters."""
    for source, target in permutations(life.voters, 2):
        for end in life.network.path(source, target).calls:
            yield from (end, end.other)
