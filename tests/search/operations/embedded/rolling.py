"""Rolling restarts by the manual, after each of which the site must serve: of a format and back, and of limits."""

from functools import partial
from typing import Final

from tests.search.operations.embedded.life import Life
from tests.search.operations.hosts import Host, Release
from tests.search.operations.ledger import demand

LOW: Final = "link_queue_bytes = 2097152\n"
HIGH: Final = "batch_bytes = 3000000\nframe_bytes = 4000000\n"
LARGE_BYTES: Final = 2_200_000
"""A command of this size fits neither a frame nor a queue of a replica with the `LOW` limits."""


async def _restart(life: Life, host: Host, release: Release) -> None:
    await life.stop(host)
    # `Life.repair` would replace an outdated release by the newest one, and so undo the rollback of a format.
    host.release = release._replace(machine_version=max(release.machine_version, life.permitted))
    await life.must_serve()


async def roll_back_a_format(life: Life) -> None:
    """Give a new format to some sites, take a checkpoint, and go back. Code that does not declare it is refused."""
    await life.must_serve()
    keeper = min(life.voters, key=lambda host: host.release.snapshot_version)
    before = {host: host.release for host in life.cluster.hosts if host is not keeper and life.rng.random() < 0.7}
    kept, newest = keeper.release, life.release.snapshot_version + 1
    life.release, life.slow = life.release._replace(snapshot_version=newest), {}
    for host, release in before.items():
        await _restart(life, host, release._replace(snapshot_version=newest))
    await life.at(keeper, lambda replica: replica.snapshot(fresh=True))
    for host, release in before.items():
        await _restart(life, host, release)
        is_back = host.release.snapshot_version != newest or keeper.release != kept
        demand(is_back or not life.reads_newer, f"a site cannot go back, although it loads the new format: {host}")
        await life.at(host, life.read)


async def raise_the_limits(life: Life) -> None:
    """Raise the limits at one voter, and let it write a large command. Another voter gets that only by a relay.

    The limits go back afterwards, since no member is promoted while they differ. The command stays in the log.
    """
    await life.must_serve()
    first, *others = life.rng.sample(life.voters, len(life.voters))
    for host in (*others, first):
        text = host.file.read_text().replace(LOW, "")
        host.file.write_text(text.replace("[limits]\n", f"[limits]\n{HIGH if host is first else LOW}"))
        await _restart(life, host, host.release)
    await life.stop(*(absent := others[1:2]))
    await life.until(
        partial(life.at, first, partial(life.write, size_bytes=LARGE_BYTES)), "a large write fails", *absent
    )
    await life.stop(first)
    first.file.write_text(text)
    await life.must_serve(*[first] * len(absent))
    await life.must_serve()
