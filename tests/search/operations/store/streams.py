"""A stream. Readers get every entry in order, and a group gives each entry out once and keeps it until it is done."""

from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import Native, User, anyone
from tests.search.operations.store.workload import Role, Workload, account, read_at_once

KEY: Final = "stream"
GROUP: Final = "group"
CLAIMER: Final = b"claimer"
_END: Final = b"end"
_BLOCKS_MS: Final = (0, 100, 1_000, 3_000)


class Streams(Workload):
    """Producers, readers that follow the stream, members of a group, and one that claims idle entries."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._adds: dict[bytes, Call] = {}
        self._reads: list[Call] = []
        self._given: dict[bytes, Call] = {}
        """The read of the group that got each entry as a new one."""
        self._acks: dict[bytes, list[Call]] = defaultdict(list)

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._produce, self._produce, self._follow, self._follow, self._consume, self._consume, self._claim]

    async def prepare(self, store: Caller) -> None:
        """As `Workload.prepare`."""
        await store.execute("XGROUP", "CREATE", KEY, GROUP, "0", "MKSTREAM")

    async def _produce(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.5):
                item = b"%d" % self.sites.unique()
                self._adds[item] = await user.call("XADD", KEY, "*", "item", item)

    async def _follow(self, rng: Random) -> None:
        last = b"0-0"
        async with anyone(self.sites, rng) as user:
            while not (isinstance(user, Native) and user.is_fifo) and await self.sites.pause(rng, 0.15):
                since = b"$" if rng.random() < 0.15 else last
                self._reads.append(await user.call("XREAD", "BLOCK", rng.choice(_BLOCKS_MS), "STREAMS", KEY, since))
                if entries := _entries(self._reads[-1]):
                    last, _ = entries[-1]

    async def _consume(self, rng: Random) -> None:
        name = b"member%d" % self.sites.unique()
        async with anyone(self.sites, rng, retry_ms=0) as user:
            while await self.sites.pause(rng, 0.15):
                options = "COUNT", rng.choice([1, 3]), "BLOCK", rng.choice(_BLOCKS_MS)
                read = await user.call("XREADGROUP", "GROUP", GROUP, name, *options, "STREAMS", KEY, ">")
                for entry_id, _ in _entries(read):
                    if self._given.setdefault(entry_id, read) is not read:
                        raise Violation(f"a group gives out an entry twice: {self._given[entry_id]} {read}")
                    if rng.random() < 0.8:
                        await self._acknowledge(user, entry_id)

    async def _claim(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 1):
                claim = await user.call("XAUTOCLAIM", KEY, GROUP, CLAIMER, 1_000, "0", "COUNT", 2)
                for entry_id, _ in claim.reply[1] if claim.is_done else ():
                    if any(ack.precedes(claim) for ack in self._acks[entry_id]):
                        raise Violation(f"an acknowledged entry is claimed: {claim}")
                    await self._acknowledge(user, entry_id)

    async def _acknowledge(self, user: User, entry_id: bytes) -> None:
        self._acks[entry_id].append(await user.call("XACK", KEY, GROUP, entry_id))

    async def release(self, store: Caller) -> None:
        """As `Workload.release`."""
        await store.execute("XADD", KEY, "*", "item", _END)

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        reads = ("XRANGE", KEY, "-", "+"), ("XPENDING", KEY, GROUP, "-", "+", 10_000), ("XINFO", "GROUPS", KEY)
        entries, pending, (group,) = await read_at_once(store, *reads)
        items = {entry_id: item for entry_id, (_, item) in entries if item != _END}
        account(self._adds, items.values())
        adds = {entry_id: self._adds[item] for entry_id, item in items.items()}
        latest = 0
        for entry_id, add in adds.items():
            if add.is_done and (add.reply != entry_id or add.ended < latest):
                raise Violation(f"an entry has another id or place: {add} is {entry_id!r}")
            latest = max(latest, add.begun)
        for read in (each for each in self._reads if each.is_done):
            _check_read(read, entries, adds)
        last_given = _place(group[group.index(b"last-delivered-id") + 1])
        given = [entry_id for entry_id, _ in entries if _place(entry_id) <= last_given]
        self._check_group(given, {entry_id: owner for entry_id, owner, *_ in pending})

    def _check_group(self, given: Sequence[bytes], owners: dict[bytes, bytes]) -> None:
        for entry_id, read in self._given.items():
            if entry_id not in given or owners.get(entry_id, CLAIMER) not in (read.words[3], CLAIMER):
                raise Violation(f"a group does not know to whom it gave an entry: {read}")
        for entry_id in given:
            acks = self._acks[entry_id]
            if entry_id not in owners and not any(ack.is_unknown or ack.reply for ack in acks):
                raise Violation(f"an entry is neither pending nor acknowledged: {entry_id!r} {acks}")
            if sum(ack.reply or 0 for ack in acks) > 1 or (entry_id in owners and any(ack.is_done for ack in acks)):
                raise Violation(f"an acknowledgement is lost: {acks}")


def _entries(read: Call) -> list[Any]:
    return list(read.reply[0][1]) if read.reply else []


def _place(entry_id: bytes) -> tuple[int, ...]:
    return tuple(map(int, entry_id.split(b"-")))


def _check_read(read: Call, entries: Sequence[Any], adds: dict[bytes, Call]) -> None:
    """A read has the entries after its id without a gap, up to at least the last that was added before it began."""
    got, since = _entries(read), read.words[-1]
    assert isinstance(since, bytes)
    earlier = {entry_id for entry_id, add in adds.items() if add.precedes(read)}
    if since == b"$":
        due = [each for each in entries if got and _place(each[0]) >= _place(got[0][0])]
        if any(entry_id in earlier for entry_id, _ in got):
            raise Violation(f"a read of new entries gets an old one: {read}")
    else:
        due = [each for each in entries if _place(each[0]) > _place(since)]
        if any(entry_id in earlier for entry_id, _ in due[len(got) :]):
            raise Violation(f"a read of a stream is stale: {read}")
    if got != due[: len(got)]:
        raise Violation(f"a reader skips or invents entries: {read}")
