"""The value of a sorted set: members with scores, in order of the scores.

The order is one list, cut into blocks of up to `BLOCK` members. A change moves a part of one block, and a rank is a sum
of the blocks' lengths from the nearer end. So all of it is fast with a million members.

Replicas cut the blocks in different places, so no result depends on them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, islice
from operator import itemgetter
from typing import Any, Final

from epaxos.kv.keyspace.member_table import Members

BLOCK: Final = 4096
"""The most members of a block."""
LEAST: Final = BLOCK // 8
"""A block with fewer members is joined with a neighbour."""

Item = tuple[float, bytes]
"""(score, member). Members with equal scores are in order of their bytes."""

_SCORE: Final = itemgetter(0)
_MEMBER: Final = itemgetter(1)


class SortedSet:
    """member -> score. A score is never NaN, and a zero has no sign."""

    __slots__ = ("_blocks", "_borrowed", "moment", "scores")
    moment: int
    """As `Hash.moment`."""

    def __init__(self, scores: SortedSet | Iterable[tuple[bytes, float]] = ()) -> None:
        """`scores` are members with their scores, or a set to copy."""
        self.scores: Members[float]
        self._blocks: list[list[Item]]
        """No block is empty."""
        self._borrowed: set[int] | None = None
        """The identities of the blocks that a snapshot may still read. Only `_own` gives a block to change."""
        if isinstance(scores, SortedSet):
            self.scores = Members(scores.scores)
            self._blocks = [block.copy() for block in scores._blocks]
        elif scores == ():
            self.scores, self._blocks = Members(), []
        else:
            self.scores = Members((member, score + 0.0) for member, score in scores)
            order = sorted((score, member) for member, score in self.scores.items())
            self._blocks = [order[at : at + BLOCK // 2] for at in range(0, len(order), BLOCK // 2)]

    def successor(self) -> SortedSet:
        """Return the value for commands to change from now on, while a snapshot walks along this one.

        The snapshot reads only the blocks, so each is copied before its first change. The scores are taken over.
        """
        found = SortedSet()
        found.scores, found._blocks, found._borrowed = self.scores, self._blocks.copy(), set(map(id, self._blocks))
        return found

    def __len__(self) -> int:
        return len(self.scores)

    def score(self, member: bytes) -> float | None:
        """Return the score of `member`, or None if it is not here."""
        return self.scores.get(member)

    # -- changes

    def _own(self, at: int) -> list[Item]:
        """Return a block to change."""
        block = self._blocks[at]
        if self._borrowed and id(block) in self._borrowed:
            self._borrowed.remove(id(block))
            block = self._blocks[at] = block.copy()
        return block

    def put(self, member: bytes, score: float) -> None:
        """Add `member`, or give it another score."""
        if member in self.scores:
            self._unlink((self.scores[member], member))
        score += 0.0  # the sum of both zeros has no sign
        self.scores[member] = score
        item = (score, member)
        if not self._blocks:
            self._blocks.append([item])
            return
        at = min(bisect_left(self._blocks, item, key=_last), len(self._blocks) - 1)
        block = self._own(at)
        block.insert(bisect_left(block, item), item)
        if len(block) > BLOCK:
            self._rebalance(at)

    def remove(self, member: bytes) -> bool:
        """Remove `member`. Return False if it is not here."""
        score = self.scores.pop(member, None)
        if score is None:
            return False
        self._unlink((score, member))
        return True

    def _unlink(self, item: Item) -> None:
        at = bisect_left(self._blocks, item, key=_last)
        block = self._own(at)
        del block[bisect_left(block, item)]
        if len(block) < LEAST:
            self._rebalance(at)

    def take(self, ranks: range) -> list[Item]:
        """Remove the members with these ranks and return them, in the order of `ranks`."""
        gone = self.items(ranks)
        if not gone:
            return gone
        (first, start), (last, stop) = map(self._locate, sorted((ranks[0], ranks[-1])))
        for _, member in gone:
            del self.scores[member]
        if first == last:
            del self._own(first)[start : stop + 1]
        else:
            self._blocks[first : last + 1] = [self._blocks[first][:start] + self._blocks[last][stop + 1 :]]
        self._rebalance(first)
        return gone

    def _rebalance(self, at: int) -> None:
        """Bring the block at this place back to a permitted length."""
        if len(self._blocks[at]) < LEAST and len(self._blocks) > 1:
            at = max(at - 1, 0)
            self._own(at).extend(self._blocks.pop(at + 1))
        block = self._blocks[at]
        if len(block) > BLOCK:
            half = len(block) // 2
            self._blocks[at : at + 1] = [block[:half], block[half:]]
        elif not block:
            del self._blocks[at]

    # -- the order

    def __iter__(self) -> Iterator[Item]:
        """Yield the whole order."""
        for block in self._blocks:
            yield from block

    def items(self, ranks: range) -> list[Item]:
        """Return the items with these ranks, which are consecutive, upwards or downwards."""
        if not ranks:
            return []
        at, start = self._locate(min(ranks[0], ranks[-1]))
        found = self._blocks[at][start : start + len(ranks)]
        while len(found) < len(ranks):
            at += 1
            found += self._blocks[at][: len(ranks) - len(found)]
        return found if ranks.step > 0 else found[::-1]

    def _locate(self, rank: int) -> tuple[int, int]:
        """Return the block with this rank, and the place in it."""
        if rank < len(self) // 2:
            at, start = 0, 0
            while rank >= start + len(self._blocks[at]):
                start += len(self._blocks[at])
                at += 1
        else:
            at = len(self._blocks) - 1
            start = len(self) - len(self._blocks[at])
            while rank < start:
                at -= 1
                start -= len(self._blocks[at])
        return at, rank - start

    def rank(self, member: bytes) -> int | None:
        """Return the number of members before this one, or None if it is not here."""
        score = self.scores.get(member)
        return None if score is None else self._count(bisect_left, (score, member), None)

    def below(self, score: float, *, equal: bool) -> int:
        """Return the number of members with a lower score, or also of those with this one."""
        return self._count(bisect_right if equal else bisect_left, score, _SCORE)

    def before(self, text: bytes, *, equal: bool) -> int:
        """Return the number of members before `text` in order of bytes, or also this one.

        The members have to be in this order, as they are if all scores are equal. Otherwise the result is some number
        that all replicas agree on.
        """
        if not self._blocks:
            return 0
        find = bisect_right if equal else bisect_left
        lowest, highest = self._blocks[0][0][0], self._blocks[-1][-1][0]
        if lowest == highest:
            return self._count(find, (lowest, text), None)
        ends = list(accumulate(map(len, self._blocks)))

        def member(rank: int) -> bytes:
            at = bisect_right(ends, rank)
            return self._blocks[at][rank - ends[at]][1]

        return find(range(len(self)), text, key=member)

    def _count(self, find: Callable[..., int], bound: object, key: Callable[[Item], Any] | None) -> int:
        """Return the number of items before the place where `find` would put `bound`."""
        at = find(self._blocks, bound, key=_last if key is None else lambda block: key(block[-1]))
        if at < len(self._blocks) // 2:
            before = sum(map(len, islice(self._blocks, at)))
        else:
            before = len(self) - sum(map(len, islice(reversed(self._blocks), len(self._blocks) - at)))
        return before if at == len(self._blocks) else before + find(self._blocks[at], bound, key=key)


def _last(block: list[Item]) -> Item:
    return block[-1]


def members(items: Iterable[Item]) -> Iterator[bytes]:
    """Yield the members of items."""
    return map(_MEMBER, items)
