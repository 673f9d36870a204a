"""Consumers that keep only a text, and the damaged records that they meet.

No entry may be skipped without LogTruncated, and none may come twice unless the consumer has started anew after such an
error. That error is judged by what the replica still has, and never by the cause that it names.

A *stretch* is what a consumer gets between two starts. A restore loses the end of a key's list, so the
predecessor of an item that survives is the same in every history. Each step of a stretch is checked against that.
"""

import math
from functools import partial
from typing import Final

import trio

import epaxos
from epaxos.engine.log.texts import OTHER_LOG
from epaxos.engine.submission import USUAL_LOG_BYTES
from epaxos.storage.records import END_OF_KEYS
from tests.search.operations.embedded.life import Life, check_alive, driver_of, handle_of
from tests.search.operations.embedded.lists import KEYS, Lists, parse
from tests.search.operations.embedded.object_life import ObjectLife
from tests.search.operations.hosts import PROCESS, Host
from tests.search.operations.ledger import demand

FOLLOWED: Final = (KEYS[0], KEYS)
"""The keys of each consumer: one key, or all."""
QUIET_S: Final = 0.5
"""The time for which the consumer of an object reads."""


class TextConsumer:
    """One consumer. Only `_saved` is its own: the other fields are the model's."""

    def __init__(self, life: Life, keys: str) -> None:
        self._life = life
        self._keys = keys
        self._key = None if keys == KEYS else keys.encode()
        self._saved = ""
        self._saved_at = ""
        """The result of `_place_of` for the replica that has given `_saved`."""
        self._fetches = 0
        """The number of snapshots that this replica had fetched by then."""
        self._saved_item = ""
        """The item whose entry has given `_saved`, if any."""
        self._restores = 0
        """The number of restores before `_saved` was saved."""
        self._had: set[str] = set()
        self._stretch: set[str] = set()
        """The items that must not come again."""
        self._last = dict.fromkeys(keys, "")
        """The last item of each key in this stretch. It is empty at the start of the log, and absent if unknown."""
        self._before: list[tuple[str, str]] = []
        """Each item that has come, with its predecessor as the consumer saw it."""
        self._owed_from: dict[str, str] = dict.fromkeys(keys, "")
        """The first item of each key after the last gap, or an empty text without a gap. Absent until it has come."""
        self._sent_before = math.inf
        """After `replica.position`: the number of items that had been sent. All later items are owed."""

    async def run(self) -> None:
        """Read now and then, mostly at the same host, until the end of the seed begins."""
        life, host = self._life, None
        while not life.is_calm:
            if host not in life.cluster.hosts or life.noise.random() < (0.7 if self._key else 0.2):
                host = life.noise.choice(life.cluster.hosts)
            assert host is not None
            if life.noise.random() < 0.03:
                await life.at(host, self._start_now, 1)
            follow, most = life.noise.random() < 0.5, life.noise.choice([1, 5, math.inf, math.inf])
            await life.at(host, partial(self.read, most=most, follow=follow), 1)
            await trio.sleep(life.noise.choice([0.1, 3, 8]))

    async def read(self, replica: epaxos.Replica, most: float = math.inf, *, follow: bool = False) -> bool:
        """Handle at most this many entries. Return True at the end of the log, with every acknowledged entry."""
        life, place, due = self._life, _place_of(replica), self._due()
        entries = replica.log(self._saved, key=self._key, follow=follow)
        try:
            async for entry in entries:
                check_alive()
                self._handle(item := life.journal.item_of(entry))
                self._check_result(item, entry)
                text = life.noise.choice([entry.position, entries.position])
                self._save(text, place, item if text == entry.position else "")
                if not (most := most - 1):
                    return False
        except epaxos.LogTruncated as error:
            check_alive()
            await self._start_anew(replica, error)
            return False
        check_alive()
        demand(follow or due <= self._had, f"a position skips entries: {sorted(due - self._had)} at {replica.name}")
        if entries.position != self._saved and life.noise.random() < 0.5:
            self._save(entries.position, place)
        return True

    def _due(self) -> set[str]:
        """Return the items that it must have had at the end of the log."""
        return {item for item in self._life.journal.known if self._owed_from.get(item[0]) == ""}

    def _check_result(self, item: str, entry: epaxos.LogEntry) -> None:
        """An entry has the result that its caller got, or says that it lacks it. Only two causes excuse that."""
        journal, lacks_machine = self._life.journal, PROCESS.get().may_fail
        try:
            result = entry.result
        except epaxos.Unknown:
            demand(lacks_machine or int(item[1:]) in journal.oversized, f"an entry has lost its result: {item}")
            return
        if result is None:
            demand(lacks_machine or not self._life.machine, f"an entry has no result, and raises nothing: {item}")
        elif (known := journal.known.get(item)) is not None:
            is_same = result == known.result.encode().ljust(parse(entry.payload)[1])
            demand(is_same, f"an entry has another result: {item} has {result[:20]!r}, not {known}")

    def _save(self, text: str, place: str, item: str = "") -> None:
        demand(len(text) <= 80, f"a position is too long: {text}")
        self._saved = text
        self._saved_at = place
        self._fetches = self._life.fetches[PROCESS.get().host]
        self._saved_item = item
        self._restores = len(self._life.restored)

    def _handle(self, item: str) -> None:
        demand(item not in self._stretch, f"a position repeats an entry: {item}")
        self._stretch.add(item)
        self._had.add(item)
        self._owed_from.setdefault(key := item[0], item)
        if key in self._last:
            self._before.append((item, self._last[key]))
        self._last[key] = item

    async def _start_now(self, replica: epaxos.Replica) -> None:
        place, acknowledged = _place_of(replica), set(self._life.journal.known)
        text = await replica.position(key=self._key)
        check_alive()
        self._save(text, place)
        self._stretch = acknowledged
        self._last = {}
        self._owed_from = {}
        self._sent_before = len(self._life.journal.sent)

    async def _start_anew(self, replica: epaxos.Replica, error: epaxos.LogTruncated) -> None:
        """Go on from `error.first`, or from a snapshot. Raises Violation unless the guarantees allow the error."""
        life = self._life
        life.tell(f"the consumer of {self._keys} gets at {replica.name}: {error.cause}")
        demand(await self._is_due(replica, error), f"a good position is refused: at {replica.name}, {error.cause}")
        if life.machine and issubclass(life.machine, Lists) and life.noise.random() < 0.5:
            await self._start_from_snapshot(replica)
            return
        self._save(error.first, "")
        self._stretch = set()
        self._last = {} if error.first else dict.fromkeys(self._keys, "")
        if error.cause != OTHER_LOG and not error.only_repeats:  # after those two, `first` must skip nothing
            self._owed_from = {}
            self._sent_before = math.inf

    async def _is_due(self, replica: epaxos.Replica, error: epaxos.LogTruncated) -> bool:
        life, host = self._life, PROCESS.get().host
        is_intact = not (life.was_damaged or host in life.without_machine)
        if self._key is None and self._saved_at == replica._log_id and is_intact:
            if error.only_repeats or not may_lack_entries(life):
                return False
            # A replica that was away for longer than its peers retain cannot tell whether it has missed only reads.
            return life.fetches[host] > self._fetches or await self._has_missed_an_entry(replica)
        if error.only_repeats:
            return self._key is None
        if len(life.restored) > self._restores:
            is_proved = self._key and self._saved_item in life.journal.known
            return not is_proved or bool(life.machine) or life.was_damaged
        return error.cause != OTHER_LOG and may_lack_entries(life)

    async def _has_missed_an_entry(self, replica: epaxos.Replica) -> bool:
        """True if the state of a replica has an item after this consumer's position, and its log does not."""
        retained = await self._retained(replica)
        for key in KEYS:
            items = [item for item, _ in await self._life.listing(replica, key, stale=True)]
            passed = max((at for at, item in enumerate(items, 1) if item in self._stretch), default=0)
            if not retained.issuperset(items[passed:]):
                return True
        return False

    async def _retained(self, replica: epaxos.Replica) -> set[str]:
        """Return the items in the log of a replica."""
        text = ""
        while True:
            try:
                return {item async for entry in replica.log(text, follow=False) for item in self._items_of(entry)}
            except epaxos.LogTruncated as error:
                text = error.first

    def _items_of(self, entry: epaxos.LogEntry) -> list[str]:
        return [self._life.journal.item_of(entry)]

    async def _start_from_snapshot(self, replica: epaxos.Replica) -> None:
        snapshot = await replica.snapshot()
        copy = type("Lists", (Lists,), {"loads_snapshot_version": 1000})()
        check_alive()
        if snapshot.checkpoint:
            copy.load(snapshot.chunks)
        self._save(snapshot.position, _place_of(replica))
        self._stretch = {item for key in self._keys for item, _ in copy.lists[key]}
        self._had |= self._stretch
        self._last = {key: copy.lists[key][-1][0] if copy.lists[key] else "" for key in self._keys}
        self._owed_from = dict.fromkeys(self._keys, "")

    def check(self, key: str, items: list[str], *, may_grow: bool = False) -> None:
        """Raise Violation unless it has had these items of a key in order, without a gap that it was not told of.

        With `may_grow`, writes have gone on since the items were listed, and its first item after a gap may be newer.
        """
        predecessors = dict(zip(items, ["", *items], strict=False))
        for item, before in self._before:
            is_right = predecessors.get(item, before) == before
            demand(is_right, f"a position skips or reorders entries: {item} came after {before or 'none'} in {items}")
        if key in self._keys:
            first = self._owed_from.get(key)
            is_newer = may_grow and first and first not in items
            owed = [] if first is None or is_newer else items[items.index(first) if first in items else 0 :]
            owed += [item for item in items if int(item[1:]) >= self._sent_before]
            demand(self._had.issuperset(owed), f"a position skips entries: {sorted({*owed} - self._had)}")


class CallConsumer(TextConsumer):
    """The consumer of a replicated object, which has only `follow`."""

    _life: ObjectLife

    async def read(self, replica: epaxos.Replica, most: float = math.inf, *, follow: bool = False) -> bool:
        """As `TextConsumer.read`. A quiet log counts as ended."""
        life, place, due = self._life, _place_of(replica), self._due()
        try:
            with trio.move_on_after(QUIET_S):
                async for call in epaxos.follow(life.handles[replica], after=self._saved):
                    check_alive()
                    self._handle(item := call.arguments["item"])
                    known = life.journal.known.get(item)
                    is_same = call.error is None and (known is None or known.result == call.result)
                    demand(is_same, f"a call has another outcome: {item} has {call.error or call.result}, not {known}")
                    self._save(call.position, place, item)
                    if not (most := most - 1):
                        return False
        except epaxos.LogTruncated as error:
            check_alive()
            await self._start_anew(replica, error)
            return False
        return due <= self._had

    async def _has_missed_an_entry(self, replica: epaxos.Replica) -> bool:
        """A deploy logs refused calls, which count as entries, and leave no trace in the state."""
        return self._life.was_edited or await super()._has_missed_an_entry(replica)

    def _items_of(self, entry: epaxos.LogEntry) -> list[str]:
        return [call.arguments["item"] for call in epaxos.calls_of(self._life.machine, entry)]


def consumer_of(life: Life, keys: str) -> TextConsumer:
    """Return a new consumer of these keys. That of an object gets all keys."""
    return CallConsumer(life, KEYS) if isinstance(life, ObjectLife) else TextConsumer(life, keys)


def _place_of(replica: epaxos.Replica) -> str:
    """Return the disk of a replica, or an empty text while it makes no turns."""
    return replica._log_id if driver_of(replica) else ""


def may_lack_entries(life: Life) -> bool:
    """True if a limit or damage may have deleted entries at some replica."""
    return life.was_damaged or bool(life.machine and (not life.retains_log or life.sent_bytes > USUAL_LOG_BYTES // 2))


def retains_enough(life: Life, replica: epaxos.Replica) -> object:
    """Return True if a replica has its whole log, or as much as its limit. Damage excuses it.

    A backup has no NOPs, which count towards the limit. So a restored log may be smaller, if it begins no later.
    """
    if (driver := driver_of(replica)) is None:
        return "it does not run"
    history = driver.engine.applied.history
    if life.was_damaged or history.first_checkpoint <= life.retained_from:
        return True
    limit_bytes = USUAL_LOG_BYTES if life.retains_log else life.log_bytes
    is_enough = bool(life.machine) and history.size_bytes >= limit_bytes
    return is_enough or f"it retains only {history.size_bytes} bytes, after checkpoint {history.first_checkpoint}"


async def settle_at(life: Life, host: Host) -> TextConsumer:
    """Return a new consumer of all keys that has read the log of a host to its end."""
    consumer = consumer_of(life, KEYS)
    await life.until(partial(life.at, host, consumer.read), f"a consumer is stuck: at {host}")
    return consumer


async def go_on_at(life: Life, host: Host, consumer: TextConsumer) -> None:
    """Let a consumer read on to the end of a host's log, which must be as long as its limit says."""

    async def read(replica: epaxos.Replica) -> object:
        return await consumer.read(replica) is True and retains_enough(life, replica)

    await life.until(partial(life.at, host, read), f"a replica has lost entries, or its consumer is stuck: {host}")


async def read_for_long(life: Life) -> None:
    """Make only reads, until they have used up the retention. A consumer that has had every entry then goes on."""
    await life.must_serve()
    life.only_reads = True
    host = life.rng.choice(life.cluster.hosts)
    await trio.sleep(1)  # for the writes that are under way
    consumer = await settle_at(life, host)
    read = partial(life.read_through_the_log, size_bytes=life.log_bytes // 4)
    for _ in range(life.rng.choice([2, 4, 4])):
        for call in read, read, read, lambda replica: replica.snapshot(fresh=True):
            await life.at(life.rng.choice(life.voters), call, 5)
    await life.stop(host) if life.rng.random() < 0.5 else None
    life.only_reads = False
    await life.must_serve()
    await go_on_at(life, host, consumer)


async def damage_a_record(life: Life) -> None:
    """Let an old entry of one disk be unreadable for a while. New consumers read past it, and then check the rest.

    The replica of a state machine drops its log up to there. A plain log keeps the record, which a restart then reads.
    The only voter of a plain log is spared. It is a majority, and a later replica would have no intact source.
    """
    await life.must_serve()
    if life.machine is None and len(life.voters) == 1:
        return
    host = life.rng.choice(life.voters)
    records = _records_of_an_entry(life, host)
    snapshot = await life.at(host, lambda replica: replica.snapshot(fresh=True), 5)
    if not (records and isinstance(snapshot, epaxos.Snapshot)):  # a start must not need the record
        return
    life.tell(f"damaged records at {host}: {sorted(records)}")
    life.was_damaged = True
    host.rotten = records
    consumers = [TextConsumer(life, keys) for keys in FOLLOWED]
    for _ in range(4):
        for consumer in consumers:
            await life.at(host, consumer.read, 3)
        await trio.sleep(0.5)
    host.rotten = set()
    await life.stop(host)
    await life.must_serve()
    for key in KEYS:
        listing = await life.at(life.rng.choice(life.voters), partial(life.listing, key=key))
        for consumer in consumers if isinstance(listing, list) else ():
            await life.until(partial(life.at, host, consumer.read), "a consumer is stuck after damage")
            consumer.check(key, [item for item, _ in listing], may_grow=True)


def _records_of_an_entry(life: Life, host: Host) -> set[bytes]:
    """Return the keys of the records that hold one of a host's oldest entries, or none."""
    if (driver := driver_of(handle_of(host))) is None:
        return set()
    history = driver.engine.applied.history
    batches, _ = history.read(history.first_cursor)
    if not (written := [logged.batch.data for logged in batches if any(entry.id for entry in logged.entries())]):
        return set()
    data = life.rng.choice(written)
    return {key for key, value in driver.store.scan(b"", END_OF_KEYS) if data in value}
