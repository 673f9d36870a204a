"""A seed of each event of `python -m tests.search memory`, and five processes under a real limit."""

import pytest
import trio
from trio.testing import MockClock

from tests.search.memory.__main__ import live
from tests.search.memory.load import EVENTS, Broken, Case
from tests.search.memory.sites import RealSites, VirtualSites


def lived(case):
    return trio.run(live, VirtualSites, case, 0, clock=MockClock(autojump_threshold=0))


@pytest.mark.slow
@pytest.mark.parametrize("event", EVENTS)
def test_no_event_exhausts_the_memory_of_a_small_voter(event):
    assert lived(Case("epaxos", (1, 4, 1), 0.9, event))["done"]


@pytest.mark.slow
def test_the_meter_notices_a_snapshot_that_does_not_give_way(monkeypatch):
    monkeypatch.setattr("epaxos.kv.machine.PyKv.watch_memory", lambda *_: None)
    with pytest.raises(Broken, match="lacks"):
        lived(Case("raft", (4, 4, 1), 0.9, "strings_in_a_snapshot"))


@pytest.mark.slow
def test_the_load_notices_a_transaction_that_is_cut(monkeypatch):
    monkeypatch.setattr("epaxos.kv.commands.journal.Journal.undo", lambda self: None)
    with pytest.RaisesGroup(pytest.RaisesExc(Broken, match="is cut"), flatten_subgroups=True):
        lived(Case("raft", (1,), 0.75, "transactions"))


@pytest.mark.e2e
def test_five_processes_survive_a_known_script_that_turns_large():
    outcomes = trio.run(live, RealSites, Case("epaxos", (1, 1, 4, 1, 1), 0.8, "known_script_turns_large"), 0)
    assert outcomes["ERR"] and outcomes["done"]


@pytest.mark.slow
def test_names_do_not_outrun_a_lone_voter_that_no_round_trip_slows():
    assert lived(Case("epaxos", (1,), 0.93, "missing_keys"))["OOM"]
