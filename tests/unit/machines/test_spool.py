"""A spool reads like the list that earlier releases gave."""

import pickle

import pytest

from epaxos.machines import spool
from epaxos.machines.spool import Spool, spooled


def test_a_small_state_is_a_plain_list(tmp_path):
    found = spooled(iter([b"a", b""]), tmp_path)
    assert type(found) is list and found == [b"a", b""]


def test_a_large_state_reads_like_one_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "BLOCK_BYTES", 200)
    chunks = [bytes([number]) * (number % 7 * 20) for number in range(50)]
    found = spooled(iter(chunks), tmp_path)
    assert type(found) is Spool and not list(tmp_path.iterdir())
    assert found == chunks == list(found) == pickle.loads(pickle.dumps(found)) != found[1:] == chunks[1:]
    assert [found[at] for at in range(-50, 50)] == chunks * 2
    with pytest.raises(IndexError):
        found[50]
