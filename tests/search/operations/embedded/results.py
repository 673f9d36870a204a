"""Small commands with large results: on both sides of each bound, and more than the queue of a disk holds."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import epaxos
from tests.search.operations.embedded.life import Life
from tests.search.operations.embedded.positions import settle_at
from tests.search.operations.hosts import Host

ALWAYS_KEPT_BYTES: Final = 64 << 10
BATCH_BYTES: Final = 256 << 20
"""By the guarantee, the log may lack only a result above `ALWAYS_KEPT_BYTES`, in a batch with results above this."""
LIST_BYTES: Final = (8 << 20, 16 << 20, 16 << 20, BATCH_BYTES)
"""The sizes at which batches are cut, backups change their checksums, and results may be dropped."""
_RESULTS_MAX: Final = 300
"""A list has no more commands, since every later read returns them all."""


async def ask_around_the_bounds(life: Life) -> None:
    """Send a few lists whose results are just below or above a bound, each and together. Then read them in the log."""
    await life.must_serve()
    host = life.rng.choice(life.voters)
    for _ in range(life.rng.choice([1, 2])):
        total_bytes = round(life.rng.choice(LIST_BYTES) * life.rng.choice([0.9, 1.1])) // life.shrunk_by
        size_bytes = ALWAYS_KEPT_BYTES // life.shrunk_by + life.rng.choice([-1, 0, 1])
        sizes = [size_bytes] * min(total_bytes // size_bytes, life.rng.choice([1, _RESULTS_MAX]))
        large = life.rng.choice([1, 20])
        sizes += [(total_bytes - sum(sizes)) // large] * large
        life.rng.shuffle(sizes)
        if await life.at(host, partial(_send, life, sizes=sizes)) is not True:
            break  # it may yet share a batch with the next
    await life.must_serve()
    await settle_at(life, life.rng.choice(life.cluster.hosts))


async def flood(life: Life, host: Host) -> None:
    """Send modest lists, whose results together exceed the queue of a disk."""
    list_bytes = 15 * (1 << 20) // life.shrunk_by
    for _ in range(host.drive.backlog_bytes_max // list_bytes + 2):
        await life.at(host, partial(_send, life, sizes=[list_bytes // 3] * 3))


async def _send(life: Life, replica: epaxos.Replica, sizes: Sequence[int]) -> bool:
    life.tell(f"{replica.name} asks for {len(sizes)} results with {sum(sizes)} bytes")
    if sum(sizes) > BATCH_BYTES // life.shrunk_by:
        numbered = enumerate(sizes, len(life.journal.sent))
        life.journal.oversized |= {number for number, size in numbered if size > ALWAYS_KEPT_BYTES // life.shrunk_by}
    return await life.write_list(replica, sizes, retry_s=life.noise.choice([None, 25]))
