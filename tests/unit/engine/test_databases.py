"""When the database of a state machine commits, and what a restart then applies. Step by step, on one engine."""

import pytest

from epaxos.errors import StorageError
from epaxos.protocols.interface import Decide, PeerUp
from tests.support.rig import Kept, Rig, batch, id_


def decide(rig: Rig, *slots: int) -> None:
    """Have one turn decide these slots."""
    rig.puppet.decisions |= {id_(slot): (batch(slot), slot) for slot in slots}
    rig.does(PeerUp, *[Decide(id=id_(slot), payload=batch(slot), order=slot) for slot in slots])
    rig.turn(PeerUp(peer=1))


def restarted(old: Rig, database: Kept, **limits: int) -> Rig:
    """The next life on the disk of another one, when it has replayed the log."""
    rig = Rig(disk=old.disk.copy(), database=database, **limits)
    rig.puppet.decisions = dict(old.puppet.decisions)
    assert list(rig.engine.replay()) == list(range(1, len(old.puppet.decisions) + 1))
    return rig


def test_the_database_commits_only_when_all_executed_commands_are_durable_in_the_log() -> None:
    database = Kept()
    rig = Rig(database=database)
    decide(rig, 1)
    rig.turn(at_us=5_000)
    decide(rig, 2)
    rig.synced()
    assert database.commits == [0], "a power cut would take the second group"
    rig.turn(at_us=10_000)
    rig.synced()
    assert database.commits == [0, 2]
    rig.synced()
    assert database.commits == [0, 2], "there is nothing new"


def test_execution_waits_for_a_sync_when_the_database_has_too_many_uncommitted_commands() -> None:
    database = Kept()
    rig = Rig(database=database, uncommitted_commands=2)
    decide(rig, 1, 2)
    assert rig.disk.unsynced, "the mark does not wait for another record"
    decide(rig, 3)
    assert len(rig.machine.applied) == 2 and database.commits == [0]
    rig.synced()
    assert len(rig.machine.applied) == 3 and database.commits == [0, 2]


def test_a_restart_applies_only_the_commands_that_the_database_lacks() -> None:
    old = Rig()
    decide(old, 1, 2, 3)
    old.turn(at_us=5_000)
    old.synced()
    for sccs in range(4):
        database = Kept(sccs)
        rig = restarted(old, database)
        assert rig.machine.applied == [batch(slot) for slot in range(sccs + 1, 4)]
        assert database.committed() == 3 and rig.engine.status()["executed"] == 3
        decide(rig, 4)
        assert rig.machine.applied[-1] == batch(4)


def test_a_start_refuses_a_database_that_is_ahead_of_the_log() -> None:
    old = Rig()
    decide(old, 1, 2, 3)
    old.turn(at_us=5_000)
    old.synced()
    with pytest.raises(StorageError, match="database has 4 SCCs, the log 3"):
        restarted(old, Kept(4))


def test_a_long_replay_commits_the_database_periodically_and_new_commands_then_execute_at_once() -> None:
    old = Rig()
    decide(old, *range(1, 8))
    old.turn(at_us=5_000)
    old.synced()
    for sccs, commits in ((0, [0, 3, 6, 7]), (5, [5, 6, 7]), (7, [7])):
        database = Kept(sccs)
        rig = restarted(old, database, uncommitted_commands=3)
        assert database.commits == commits
        decide(rig, 8, 9)
        assert len(rig.machine.applied) == 9 - sccs
