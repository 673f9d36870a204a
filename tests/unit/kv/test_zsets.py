"""Sorted sets in the key-value machine, in both versions: equal states whatever their history, and ended sources.

What each command answers is held against Redis elsewhere (`tests/e2e/test_redis.py`).
"""

from random import Random
from typing import Any

import pytest

from epaxos.kv.keyspace import sorted_set
from epaxos.kv.keyspace.numbers import parse_double, read_double
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES
from epaxos.machines.interface import Unanswered
from tests.support.kv import Machine, ask, both, command
from tests.support.kv_timed import T, as_write, ask as ask_at


@pytest.fixture(autouse=True)
def short_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_set, "BLOCK", 16)
    monkeypatch.setattr(sorted_set, "LEAST", 2)


def digest(kv: Any) -> bytes:
    frozen = kv.freeze()
    for _ in frozen:
        pass
    found: bytes = frozen.digest()
    return found


@both
def test_equal_sorted_sets_are_saved_alike_whatever_their_history(machine: Machine) -> None:
    rng = Random(1)
    saved, digests = set(), set()
    for _ in range(5):
        kv = machine()
        members = list(range(100))
        rng.shuffle(members)
        ask(kv, *(f"zadd z {rng.randrange(99)} {each}" for each in members), "zadd z -1 gone")
        ask(kv, *(f"zadd z {each % 7} {each}" for each in members), "zrem z gone")
        saved.add(b"".join(kv.save()))
        digests.add(digest(kv))
    assert len(saved) == len(digests) == 1
    ask(kv, "zincrby z 1 50")
    assert digest(kv) not in digests


@both
def test_a_sorted_set_is_saved_as_members_with_doubles(machine: Machine) -> None:
    kv = machine()
    ask(kv, "zadd z 2 a 1.5 b -0 c")
    words = "01000000 63 08000000 0000000000000000 01000000 62 08000000 000000000000f83f"
    words += "01000000 61 08000000 0000000000000040"
    assert b"".join(kv.save())[16:] == b"\x06\x01\0\0\0\x33\0\0\0z" + bytes.fromhex(words)


@both
def test_a_loaded_sorted_set_answers_as_the_one_that_was_saved(machine: Machine) -> None:
    """Also where Redis specifies no answer: texts of unequal scores."""
    rng = Random(2)
    kv, copy = machine(), machine()
    ask(kv, *(f"zadd z {rng.randrange(3)} {rng.randrange(200)}" for _ in range(500)))
    copy.load(kv.save())
    for _ in range(200):
        low, high = rng.randrange(200), rng.randrange(200)
        asked = (f"zrange z [{low} ({high} bylex", f"zlexcount z ({low} +", f"zrank z {low}", f"zcount z (1 {low}")
        assert ask(kv, *asked) == ask(copy, *asked)


@both
@pytest.mark.parametrize(
    "store", ["zunionstore d 2 a b", "zinterstore d 2 b a", "zdiffstore d 2 b a", "sunionstore d a b"]
)
def test_a_source_that_has_ended_is_removed_by_the_command_that_stores(machine: Machine, store: str) -> None:
    kv = machine()
    ask_at(kv, T, "sadd a x", "sadd b x y", "pexpire a 100")
    ask_at(kv, T + 101, store)
    assert ask_at(kv, T, "exists a", f"{store[0]}card d") == [b":0\r\n", b":0\r\n" if "inter" in store else b":2\r\n"]


@both
def test_a_read_of_a_source_that_has_ended_is_run_again_as_a_write(machine: Machine) -> None:
    kv = machine()
    ask_at(kv, T, "sadd a x", "zadd b 5 x 6 y", "pexpire a 100")
    read = command("zunion 2 a b")
    assert ask_at(kv, T + 100, read) == [b"*2\r\n$1\r\nx\r\n$1\r\ny\r\n"]
    assert ask_at(kv, T + 101, read) == [b""]
    assert kv.unanswered == [Unanswered(0, 0, 0)]
    assert ask_at(kv, T + 101, as_write(read), "exists a") == [b"*2\r\n$1\r\nx\r\n$1\r\ny\r\n", b":0\r\n"]


@both
def test_a_repeated_choice_has_a_bound(machine: Machine) -> None:
    kv = machine()
    ask(kv, f"sadd s {'m' * 1000}", f"zadd z 1 {'m' * 1000}")
    for name in ("srandmember s", "zrandmember z"):
        (reply,) = ask(kv, f"{name} -1000")
        assert reply.startswith(b"*1000\r\n")
        assert ask(kv, f"{name} -{MAX_VALUE_BYTES // 1000}") == [b"-ERR value is out of range\r\n"]


@pytest.mark.parametrize(
    ("text", "strict", "lenient"),
    [
        *((text, float(text), float(text)) for text in ("1", "-1.5", "+2", ".5", "5.", "1e3", "inf", "-Infinity")),
        *(("0x10", 16.0, 16.0), ("-0x.8p1", -1.0, -1.0), ("0e999999", 0.0, 0.0), ("4e-324", 5e-324, 5e-324)),
        *(("1e400", None, float("inf")), ("-0x1p5000", None, float("-inf")), ("1e-400", None, 0.0)),
        *(("", None, 0.0), (" 1", None, 1.0), ("\t", None, 0.0)),
        *((text, None, None) for text in ("nan", "1 ", "1_000", "0x", "1e", "x", "--1", "\u0661")),
    ],
)
def test_a_double_is_read_as_c_reads_it(text: str, strict: float | None, lenient: float | None) -> None:
    assert (parse_double(text.encode()), read_double(text.encode())) == (strict, lenient)
