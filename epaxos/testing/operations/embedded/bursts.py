"""A burst of large writes on narrow links. All sites must serve again in a time that is proportional to its bytes."""

from __future__ import annotations

from functools import partial
from itertools import permutations
from typing import Final

import trio

from epaxos.testing.operations.embedded.life import Life
from epaxos.testing.operations.ledger import TIMEOUT_S, demand

BYTES_PER_S: Final = 125_000
CROSSINGS_MAX: Final = 5
"""The allowed time, in times that the burst needs on a link. A batch may cross one twice, to a leader and back or in a
recovery, and so may its one retry."""


async def send_a_burst(life: Life) -> None:
    """Narrow the links of one voter or of all, and let it write much at once. Its users repeat what fails."""
    life.slow = {}
    await life.must_serve()
    sender, size_bytes = life.rng.choice(life.voters), life.rng.choice([20_000, 100_000, 400_000])
    link_s, is_alone = life.rng.choice([4, 8, 16]), life.rng.random() < 0.5
    paths = [life.network.path(*pair) for pair in permutations(life.voters, 2) if sender in pair or not is_alone]
    life.tell(f"{sender} sends a burst of {link_s} s in writes of {size_bytes} bytes on {len(paths)} narrow links")

    async def write() -> None:
        while await life.at(sender, partial(life.write, size_bytes=size_bytes)) is not True:
            await trio.sleep(0.1)
            if trio.current_time() > began_s + link_s:
                return

    def limit(bytes_per_s: int | None) -> None:
        for path in paths:
            path.bytes_per_s = bytes_per_s

    limit(BYTES_PER_S)
    if life.rng.random() < 0.5:  # some peers then get each batch long before a quorum does
        for path in paths:
            path.bytes_per_s = BYTES_PER_S * life.rng.choice([1, 1, 2, 10])
    life.trouble("narrow links", [sender], partial(limit, None))
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(link_s * BYTES_PER_S // size_bytes):
            nursery.start_soon(write)
    due_s = max(began_s, life.troubled_s) + CROSSINGS_MAX * (link_s + TIMEOUT_S)
    for host in life.voters:
        while (found := await life.at(host, life.write)) is not True:
            demand(trio.current_time() < due_s, f"a site does not serve long after a burst: {host}: {found}")
            await life.repair([sender] if sender.is_running else [])  # outdated code may have stopped
            await trio.sleep(0.25)
    await life.must_serve()
