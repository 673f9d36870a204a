"""More writes than narrow links carry: a burst, or a lasting load beside a minority.

Afterwards all sites must serve again in a time that is proportional to the bytes. A majority with wide links must serve
all along.
"""

from functools import partial
from itertools import permutations
from typing import Final

import trio

import epaxos
from tests.search.operations.embedded.life import Life, handle_of
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import TIMEOUT_S, demand

BYTES_PER_S: Final = 125_000
THIN_BYTES_PER_S: Final = 62_500
CROSSINGS_MAX: Final = 5
"""The allowed time, in times that the burst needs on a link. A batch may cross one twice, to a leader and back or in a
recovery, and so may its one retry."""
MAJORITY_WITHIN_S: Final = 5
"""The longest write at a healthy majority. It allows for a broken link, a lease and a recovery, but for no backlog."""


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
    await _drain(life, began_s, link_s, [sender])


async def overload_a_minority(life: Life) -> None:
    """Narrow the links of a minority, and let the others write more than those carry. A second event may strike it.

    The minority has no leader among it: replacing a slow leader takes longer.
    """
    life.slow = {}
    await life.must_serve()
    if not life.retains_log:  # the load could then send a healthy follower to fetch, which ends its calls
        return
    if len(life.voters) < 3 or (replica := handle_of(life.voters[0])) is None:
        return
    status = replica.status()
    leader, _ = status["voters"][status["detail"].get("leader") or 0]
    followers = [host for host in life.voters if host.name != leader]
    thin = life.rng.sample(followers, life.rng.randint(1, (len(life.voters) - 1) // 2))
    healthy = [host for host in life.voters if host not in thin]
    load_s = life.rng.choice([15, 30, 60])
    excess = life.rng.choice([1.3, 2])
    life.tell(f"{' '.join(map(str, thin))} get {excess} times what their links carry, for {load_s} s")
    paths = [life.network.path(*pair) for pair in permutations(life.voters, 2) if set(pair) & set(thin)]

    def limit(bytes_per_s: int | None) -> None:
        for path in paths:
            path.bytes_per_s = bytes_per_s

    async def write_at(replica: epaxos.Replica) -> bool:
        # With a Stop, a write may wait for a thin leaseholder once in each epoch. Two leases outlast `TIMEOUT_S`, which
        # is a fifth of the default, so with local reads a write may take a second attempt.
        propose = partial(replica.propose, retry_s=MAJORITY_WITHIN_S) if life.prefixes else None
        return await life.write(replica, int(2 * excess * THIN_BYTES_PER_S), propose)

    async def write(host: Host) -> None:
        due_s = trio.current_time() + MAJORITY_WITHIN_S
        found = await life.at(host, write_at)
        demand(found is True and trio.current_time() < due_s, f"a majority waits for a thin site: at {host}: {found}")

    async def disturb() -> None:
        await trio.sleep(life.rng.uniform(0, load_s))
        event = life.rng.choice(["checkpoint", "checkpoint", "kill", "freeze", "none"])
        if event == "checkpoint":
            await life.at(healthy[0], lambda replica: replica.snapshot(fresh=True))
        elif event == "kill":
            life.kill(thin[0])
        elif event == "freeze" and thin[0].is_running:
            life.freeze(thin[0], life.rng.choice([1, 3, 8]), "its process is frozen")

    limit(THIN_BYTES_PER_S)
    life.trouble("narrow links", thin, partial(limit, None))
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(disturb)
        for _ in range(load_s // 2):
            for host in healthy:
                nursery.start_soon(write, host)
            await trio.sleep(2)
    await _drain(life, began_s, excess * load_s, thin)


async def _drain(life: Life, began_s: float, link_s: float, narrow: list[Host]) -> None:
    """Wait on the narrow links until all voters serve, and then repair those links. The load needs `link_s` on one."""
    due_s = max(began_s, life.troubled_s) + CROSSINGS_MAX * (link_s + TIMEOUT_S)
    for host in life.voters:
        while (found := await life.at(host, life.write)) is not True:
            demand(trio.current_time() < due_s, f"a site does not serve long after a burst: {host}: {found}")
            await life.repair([each for each in narrow if each.is_running])  # outdated code may have stopped
            await trio.sleep(0.25)
    await life.must_serve()
