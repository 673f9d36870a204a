"""The load: writers, readers and consumers that follow the manual, and enter what they are told into the ledger."""

from contextlib import suppress

import trio

from tests.search.nemesis.cluster import for_each
from tests.search.nemesis.ledger import KEYS, Entry, Read, demand
from tests.search.nemesis.sites import NO_REPLY, Failed

PAUSE_S = 0.3
"""The mean pause of a writer."""
LARGE_BYTES = 100_000
"""The size of each command of a burst."""


async def pick(cluster, rng, pause_s, *, or_reader=False):
    """Pause, and return a site that is open."""
    while True:
        await trio.sleep(rng.uniform(0, 2 * pause_s))
        found = [site for site in (cluster.sites.values() if or_reader else cluster.voters) if site.is_open]
        if found and cluster.takes_clients:
            return rng.choice(found)


def new_write(cluster, rng, size=None):
    keys = [""] if rng.random() < 0.05 else rng.sample(KEYS[:-1], rng.choice([1, 1, 2]))
    return cluster.ledger.new_write(keys, size or rng.choice([0] * 9 + [3000]), trio.current_time())


async def attempt(cluster, site, write, **options):
    """Return None if the write has executed, and otherwise the error."""
    try:
        write.places = await site.call("write", parcel=write.parcel, keys=write.keys, size=write.size, **options)
        write.outcome = "done"
    except Failed as error:
        if error.kind == "Refused":
            write.outcome = "refused"
        elif error.kind == "Applied":  # a machine may have refused it
            write.outcome = "unknown" if cluster.version else "done"
            cluster.counts["applied without a result"] += 1
        else:
            return error
    write.ended_s = trio.current_time()
    return None


async def write_once(cluster, site, write, retry_s=None):
    """Make one call, after which Rejected is final. Return as `attempt`."""
    options = {"retry_s": retry_s, "wait_s": retry_s + 15} if retry_s else {}
    cluster.counts["calls with retry_s"] += bool(options)
    if (error := await attempt(cluster, site, write, **options)) and error.kind == "Rejected":
        write.outcome = "rejected"
    return error


async def writer(cluster, rng, retry_s):
    while site := await pick(cluster, rng, PAUSE_S):
        await write_once(cluster, site, new_write(cluster, rng), retry_s)


async def burst(cluster, rng, count, retry_s):
    """Send large commands from one site at once, and retry each until it has executed."""

    async def with_retry_s(write):
        error = await write_once(cluster, site, write, retry_s)
        demand(not error, f"gave up before its retry_s: {write}: {error!r}")

    async def with_a_number(write):
        number = await site.insist("take", handle=handle)
        while await attempt(cluster, site, write, handle=handle, number=number):  # noqa: ASYNC110
            await trio.sleep(0.1)

    site, handle = rng.choice(cluster.voters), next(cluster.tickets)
    send = with_retry_s if rng.random() < 0.5 else with_a_number
    await site.insist("session", handle=handle)
    cluster.say(f"  {site.name} sends {count} commands ({send.__name__})")
    await for_each([new_write(cluster, rng, LARGE_BYTES) for _ in range(count)], send)


class Outbox:
    """Keeps numbered commands until they have an outcome, and resumes its session at another site after a failure."""

    def __init__(self, cluster, rng, fifo):
        self._cluster, self._rng, self._fifo = cluster, rng, fifo
        self._forget_session()

    def _forget_session(self):
        self._id, self._last, self._pending, self._cluster_id = None, 0, {}, self._cluster.id

    async def run(self):
        while site := await pick(self._cluster, self._rng, 0.2):
            if not self._id or (not self._pending and self._rng.random() < 0.3):
                self._forget_session()
            with suppress(Failed):
                await self._use(site)

    async def _use(self, site):
        cluster, rng = self._cluster, self._rng
        at = {"handle": next(cluster.tickets), "process": site.process, "wait_s": rng.choice([3, 12])}
        resume = self._id and (self._id, min(self._pending, default=self._last + 1) - 1)
        self._id = await site.call("session", fifo=self._fifo, resume=resume, **at)
        cluster.counts["resumes"] += bool(resume)
        while self._id and cluster.takes_clients:
            for _ in range(0 if self._pending else rng.randint(1, 4)):
                self._last = await site.call("take", **at)
                self._pending[self._last] = new_write(cluster, rng)
            if not all(await for_each(sorted(self._pending), self._send, site, at)) or rng.random() < 0.1:
                return
            await trio.sleep(rng.uniform(0, 4 * PAUSE_S))

    async def _send(self, number, site, at):
        """Make one attempt. Return False if the site has not answered."""
        write, cancel_s = self._pending[number], self._rng.choice([None, None, None, self._rng.uniform(0, 0.4)])
        if error := await attempt(self._cluster, site, write, number=number, cancel_s=cancel_s, **at):
            is_rejected = error.may_have_applied is False  # only Rejected has the attribute, and not in 0.9.0
            if error.reason == "session_closed":
                demand(self._cluster_id != self._cluster.id, f"a session ended without a restore: {write}: {error!r}")
                self._id = None
            elif self._fifo or not is_rejected:
                return error.kind != NO_REPLY
            if is_rejected:
                write.outcome = "rejected"
        del self._pending[number]
        if write.outcome != "done":
            with suppress(Failed):
                await site.call("give_up", number=number, **at)
        return True


async def outbox(cluster, rng, fifo):
    await Outbox(cluster, rng, fifo).run()


async def reader(cluster, rng):
    while site := await pick(cluster, rng, 0.4):
        key, began_s = rng.choice(KEYS), trio.current_time()
        options = {"retry_s": 12} if rng.random() < 0.5 else {}
        with suppress(Failed):
            found = await site.call("state", key=key, first=-1, **options)
            cluster.ledger.reads.append(Read(key, began_s, trio.current_time(), found[0] if found else None))
            cluster.counts["reads"] += 1


async def key_consumer(cluster, rng, key):
    """Follow one key by its position, at another site each time."""
    ledger = cluster.ledger
    position, of_cluster, run = "", cluster.id, ledger.new_run(key)
    while site := await pick(cluster, rng, 1.5, or_reader=True):
        follow, began_s, cluster_id = rng.random() < 0.5, trio.current_time(), cluster.id
        try:
            rows, position = await site.call("entries", key=key, after=position, follow=follow)
        except Failed as error:
            if error.kind == "LogTruncated":
                is_restored = position and of_cluster != cluster.id
                demand(cluster.version or is_restored, f"{site.data} lacks entries of a plain log: {error.text}")
                position, run = error.first, ledger.new_run(key)
            continue
        of_cluster = cluster_id
        run += [(trio.current_time(), parcel) for parcel in ledger.saw(key, rows)]
        cluster.counts["entries consumed"] += len(rows)
        if run and not follow:
            ledger.reads.append(Read(key, began_s, trio.current_time(), run[-1][1]))


async def log_consumer(cluster, rng):
    """Follow all keys of a plain log. Another disk refuses the position, and then repeats entries, which have ids."""
    site, position, ids = None, "", set()
    runs = {key: cluster.ledger.new_run(key) for key in KEYS}
    while other := await pick(cluster, rng, 1, or_reader=True):
        site = site if site and rng.random() < 0.85 else other
        try:
            rows, position = await site.call("entries", key=None, after=position, follow=True)
        except Failed as error:
            if error.kind == "LogTruncated":
                demand(position, f"{site.data} lacks entries of a plain log: {error.text}")
                position = error.first
            continue
        cluster.ledger.saw(None, rows)
        for entry in map(Entry._make, rows):
            if entry.id not in ids:
                ids.add(entry.id)
                for key in cluster.ledger.writes[entry.parcel].keys:
                    runs[key].append((trio.current_time(), entry.parcel))


def load_of(cluster):
    """Return the clients of a run. Each is a function, and its arguments after the cluster and a generator."""
    return [
        *((writer, retry_s) for retry_s in (None, None, 3, 30)),
        *((outbox, fifo) for fifo in (False, False, True)),
        *((key_consumer, key) for key in KEYS[1:]),
        (reader if cluster.version else log_consumer,),
    ]
