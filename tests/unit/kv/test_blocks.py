"""Values in blocks, against a dictionary."""

from random import Random

import pytest

from epaxos.kv.keyspace import blocks
from epaxos.kv.keyspace.blocks import Blocks

MOST = 60


def content(each: Blocks[int]) -> dict[int, int]:
    return dict(each.walk(0, MOST))


@pytest.mark.parametrize("seed", range(20))
def test_blocks_are_an_ordered_dictionary(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK", 8)
    rng = Random(seed)
    found, wanted = Blocks[int](object()), dict[int, int]()
    copies: list[tuple[Blocks[int], dict[int, int]]] = []
    for step in range(2_000):
        number, how = rng.randint(1, MOST), rng.random()
        if how < 0.5:
            found.put(number, step)
            wanted[number] = step
        elif how < 0.9:
            assert found.remove(number) == (wanted.pop(number, None) is not None)
        elif how < 0.95:
            count = rng.randint(0, min(len(wanted), 20))
            found.remove_first(count)
            wanted = {each: wanted[each] for each in sorted(wanted)[count:]}
        else:
            copies = [*copies[-3:], (found, dict(wanted))]
            found = found.copy(object())
        assert len(found) == len(wanted) and (number in found) == (number in wanted)
        assert (found.first, found.last) == ((min(wanted), max(wanted)) if wanted else (0, 0))
        assert found.get(number) == wanted.get(number)
        assert found.count_below(number) == sum(each < number for each in wanted)
        assert found.count_above(number) == sum(each > number for each in wanted)
        first, last = sorted((number, rng.randint(0, MOST)))
        between = [(each, wanted[each]) for each in sorted(wanted) if first <= each <= last]
        assert list(found.walk(first, last)) == between == list(found.walk_back(first, last))[::-1]
        assert not list(found.walk(last + 1, first)) and not list(found.walk_back(last + 1, first))
        assert len(found._blocks) <= 2 + 8 * len(wanted) // blocks.BLOCK
    assert all(content(copy) == before for copy, before in copies)
