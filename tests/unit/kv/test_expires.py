"""The calendar of ended keys, in both versions: who removes what, and when."""

from collections.abc import Callable
from random import Random

import pytest

from epaxos.kv.keyspace.expires import GRACE_MS
from tests.support.kv_tables import Tables, both


@both
@pytest.mark.parametrize("keys", [5, 50, 2_000])
def test_the_calendar_follows_the_table(make: Callable[[], Tables], keys: int) -> None:
    rng = Random(keys)
    values, expires = make()
    model = dict[bytes, int]()
    for step in range(20_000):
        key = b"%d" % rng.randrange(keys)
        draw = rng.random()
        if draw < 0.5:
            values[key] = b"value"
            expires[key] = model[key] = rng.randrange(1, 30_000)
        elif draw < 0.7:
            assert expires.pop(key, None) == model.pop(key, None)
        elif draw < 0.9:
            values.pop(key, None)
            expires.pop(key, None)
            model.pop(key, None)
        elif draw < 0.9005:
            values.clear()
            expires.clear()
            model.clear()
        assert (len(expires), expires.get(key)) == (len(model), model.get(key))
        if step % 50 == 0:
            assert dict(expires.items()) == model
            now_ms = rng.randrange(40_000)
            wanted = {each for each, expires_at_ms in model.items() if (expires_at_ms // 1000 + 1) * 1000 <= now_ms}
            found = expires.due(now_ms, 0, 1, 2 * keys)
            assert set(found) == wanted and len(found) == len(wanted)
            assert expires.due(now_ms, 0, 1, 2 * keys, set(found[::2])) == found[1::2]
    expires.clear()
    assert (len(expires), list(expires.items()), expires.due(40_000, 0, 1, 1)) == (0, [], [])


@both
def test_each_second_has_a_replica_that_comes_first_and_others_that_follow(make: Callable[[], Tables]) -> None:
    values, expires = make()
    for second in range(3):
        values[b"%d" % second] = b"value"
        expires[b"%d" % second] = second * 1000 + 500
    assert [expires.due(2_999, me, 3, 10) for me in range(3)] == [[b"0"], [b"1"], []]
    assert [expires.due(3_000, me, 3, 10) for me in range(3)] == [[b"0"], [b"0", b"1"], [b"2"]]
    assert [expires.due(3_000 + 2 * GRACE_MS, me, 3, 10) for me in range(3)] == [[b"0", b"1", b"2"]] * 3
    assert expires.due(10**6, 0, 3, 2) == [b"0", b"1"]
