"""The order of a sorted set, held against a sorted list."""

from bisect import bisect_left, bisect_right
from random import Random

import pytest

from epaxos.kv.keyspace import sorted_set
from epaxos.kv.keyspace.sorted_set import Item, SortedSet


@pytest.fixture(autouse=True)
def short_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_set, "BLOCK", 16)
    monkeypatch.setattr(sorted_set, "LEAST", 2)


def check(found: SortedSet, scores: dict[bytes, float]) -> list[Item]:
    order = sorted((score, member) for member, score in scores.items())
    assert list(found) == order
    assert len(found) == len(scores)
    assert bool(found) == bool(scores)
    assert all(0 < len(block) <= sorted_set.BLOCK for block in found._blocks)
    return order


@pytest.mark.parametrize("seed", range(20))
def test_the_order_is_that_of_scores_and_members_whatever_is_done(seed: int) -> None:
    rng = Random(seed)
    found, scores = SortedSet(), dict[bytes, float]()
    growing, frozen, frozen_order = True, SortedSet(), []
    for _ in range(1500):
        if rng.random() < 0.05:
            frozen, frozen_order, found = found, list(found), found.successor()
        growing = len(scores) < 40 or (growing and len(scores) < 200)
        member, score = b"%d" % rng.randrange(300), float(rng.randrange(-9, 9))
        if rng.random() < (0.8 if growing else 0.2):
            found.put(member, score)
            scores[member] = score
        elif rng.random() < 0.8:
            assert found.remove(member) == (scores.pop(member, None) is not None)
        else:
            ranks = range(len(scores))[rng.randrange(-30, 30) :][: rng.randrange(25)][:: rng.choice((1, -1))]
            wanted = [sorted((score, member) for member, score in scores.items())[rank] for rank in ranks]
            assert found.take(ranks) == wanted
            for _, gone in wanted:
                del scores[gone]
        order = check(found, scores)
        assert list(frozen) == frozen_order, "a snapshot still reads that one"
        assert found.score(member) == scores.get(member)
        assert found.rank(member) == (order.index((scores[member], member)) if member in scores else None)
        only = [each for each, _ in order]
        assert found.below(score, equal=False) == bisect_left(only, score)
        assert found.below(score, equal=True) == bisect_right(only, score)
        ranks = range(len(order))[rng.randrange(99) :][: rng.randrange(99)]
        assert found.items(ranks) == order[ranks.start : ranks.stop]
        assert found.items(ranks[::-1]) == order[ranks.start : ranks.stop][::-1]


def test_no_answer_depends_on_where_the_order_is_cut() -> None:
    rng = Random(1)
    grown = SortedSet()
    for _ in range(3000):
        member = b"%d" % rng.randrange(300)
        if rng.random() < 0.6:
            grown.put(member, float(rng.randrange(9)))
        else:
            grown.remove(member)
    loaded = SortedSet((member, score) for score, member in grown)
    assert list(map(len, loaded._blocks)) != list(map(len, grown._blocks))
    for at in range(400):
        text = b"%d" % at
        assert grown.rank(text) == loaded.rank(text)
        for equal in (True, False):
            assert grown.below(at / 40, equal=equal) == loaded.below(at / 40, equal=equal)
            assert grown.before(text, equal=equal) == loaded.before(text, equal=equal)


@pytest.mark.parametrize("step", [0.0, 1.0])
def test_texts_are_found_among_members_that_are_in_their_order(step: float) -> None:
    members = [b"%03d" % at for at in range(0, 300, 2)]
    found = SortedSet((member, step * float(member)) for member in members)
    assert SortedSet().before(b"x", equal=True) == 0
    for at in range(300):
        text = b"%03d" % at
        assert found.before(text, equal=False) == bisect_left(members, text)
        assert found.before(text, equal=True) == bisect_right(members, text)


def test_a_copy_is_a_set_of_its_own() -> None:
    one = SortedSet((b"%d" % at, float(at)) for at in range(50))
    scores = {member: score for score, member in one}
    other = SortedSet(one)
    other.put(b"1", 99.0)
    other.remove(b"2")
    other.take(range(10, 40))
    check(one, scores)


def test_a_zero_has_no_sign() -> None:
    found = SortedSet([(b"a", -0.0)])
    found.put(b"b", -0.0)
    assert [str(score) for score, _ in found] == ["0.0", "0.0"]
    assert [str(found.score(member)) for member in (b"a", b"b")] == ["0.0", "0.0"]
