"""Stamps with a fingerprint, and what the table keeps of them."""

from itertools import product

import pytest

from epaxos.command import Entry
from epaxos.engine.sessions.session_table import PINNED_MAX, Sessions
from epaxos.engine.sessions.stamps import (
    RESULT_BYTES,
    WINDOW,
    Applied,
    CopyOf,
    NumberUsed,
    Opening,
    SessionId,
    Stamp,
    fingerprint_of,
    stamp_of,
    stamped,
)

ID, COMMAND = SessionId(0, 1, 1), (Entry(1, 0, b"k", b""),)


def stamp(number, command=b""):
    return Stamp(ID, number, number - 1, False, fingerprint_of(command), CopyOf.SAME)


def table_of(count, pinned=()):
    (table := Sessions()).open(Opening(ID, False))
    for number in range(1, count + 1):
        if number in pinned:
            table.pin(ID, number)
        assert table.judge(stamp(number)) is None
        table.keep(stamp(number), b"%d" % number)
    return table


def test_both_forms_of_a_stamp_are_read_back():
    forms = [(), *((b"\xff" * 6, each) for each in CopyOf)]
    for floor, distance, fifo, form in product((0, 2**63), (1, WINDOW), (False, True), forms):
        sent = Stamp(ID, floor + distance, floor, fifo, *form)
        assert stamp_of(stamped(COMMAND, sent)) == stamp_of(stamped(COMMAND, sent, is_ordered=True)) == sent


def test_the_bytes_of_a_fingerprinted_stamp_are_pinned():
    assert stamped(COMMAND, stamp(2))[-1].payload.hex() == "0200000000000000ddd9c40767f900c4"


def test_a_loaded_table_knows_the_fingerprints():
    (table := Sessions()).load(table_of(3).save())
    assert table.judge(stamp(3)) == b"3" and isinstance(table.judge(stamp(3, b"other")), NumberUsed)


def test_pins_are_bounded_and_never_saved():
    table = table_of(PINNED_MAX + 1, pinned=range(PINNED_MAX + 2))
    assert table.save() == table_of(PINNED_MAX + 1).save()
    assert isinstance(table.judge(stamp(1)), Applied) and table.judge(stamp(2)) == b"2"
    assert isinstance(table.judge(stamp(2, b"other")), NumberUsed)


@pytest.mark.parametrize("is_pinned_late", [False, True])
def test_a_long_result_does_not_outlast_the_fingerprint_of_its_command(is_pinned_late):
    table = table_of(0)
    table.holds_long_results = True
    assert table.judge(stamp(1)) is None
    table.keep(stamp(1), bytes(RESULT_BYTES + 1))
    assert table.judge(stamp(2)) is None
    if is_pinned_late:
        table.pin(ID, 1)
    assert isinstance(table.outcome(stamp(1, b"other")), Applied)
    assert isinstance(table.judge(stamp(1, b"other")), Applied)
