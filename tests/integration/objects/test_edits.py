"""Edited code of machines, objects and SQLite. No acknowledged write may get another result."""

import pytest
import trio

import epaxos
from epaxos.machines.in_force import NOT_IN_FORCE
from epaxos.sqlite.caller import CALLERS
from epaxos.sqlite.commands import CHECKED_WRITE, run_call_of
from epaxos.sqlite.releases import with_release
from tests.support.edits import SOURCES, Release, open_bank, run

EDITED = Release((11,))
PEEK = """
    @epaxos.reads
    def peek(self):
        return self.paid.setdefault("ann", 0)
"""


@pytest.mark.parametrize("seed", [2, 19, *(pytest.param(each, marks=pytest.mark.slow) for each in (0, 5, 11, 17))])
def test_no_deploy_changes_an_acknowledged_result(seed):
    assert run(seed)["acknowledged"]


@pytest.mark.trio
@pytest.mark.parametrize("kind", ["object", "sqlite without a file"])
async def test_lone_replica_starts_after_a_kill_and_an_edit_once_it_has_rested(autojump_clock, kind):
    async with open_bank(kind, 1) as sites:
        for _ in range(2):
            assert await sites.pay("CA")
            await trio.sleep(3)
        await sites.stop(kill=True)
        assert await sites.restart(EDITED, ["CA"])


@pytest.mark.trio
async def test_run_is_sent_on_while_its_release_is_not_in_force_and_goes_on_without_a_dead_voter(autojump_clock):
    async with open_bank("sqlite") as sites:
        assert await sites.pay("CA")
        await sites.stop("IR", kill=True)
        assert await sites.pay("CA") and await sites.restart(EDITED, ["CA"])
        assert await sites.pay("CA") and await sites.pay("VA") and await sites.pay("CA")
        await epaxos.sql(sites.at["CA"]).execute("CREATE TABLE more (id)")
        assert sites.at["CA"].status()["sends_calls_on"] and await sites.serves("CA")
        await trio.sleep(1)
        assert "CA runs another release, which differs in the module shop" in sites.at["VA"].status()["code_defects"][0]
        assert await sites.restart(EDITED, ["VA"]) and await sites.pay("VA")
        assert await sites.restart(EDITED, ["IR"]) and sorted(sites.told.values()) == [10] * 5 + [11]


@pytest.mark.trio
async def test_command_of_a_replaced_release_has_no_effect(autojump_clock):
    """A voter that has crashed with a command under way brings it back after the deploy."""
    async with open_bank("sqlite", 1) as sites:
        assert await sites.pay("CA")
        caller = CALLERS[sites.at["CA"]]
        late = with_release(sites.at["CA"].machine.in_force.hash, caller._command(CHECKED_WRITE, run_call_of("late")))
        assert await sites.restart(EDITED, ["CA"]) and await sites.pay("CA")
        with pytest.raises(epaxos.Refused, match=NOT_IN_FORCE):
            await sites.at["CA"].propose(late, writes=[b"sqlite"])


@pytest.mark.trio
async def test_higher_version_fetches_the_state_if_it_has_missed_an_edit_of_the_lower_one(autojump_clock):
    async with open_bank("sqlite") as sites:
        await sites.stop("IR")
        assert await sites.pay("CA") and await sites.restart(EDITED, ["CA", "VA"]) and await sites.pay("CA")
        assert await sites.restart(Release((11, 12)), ["IR"])


@pytest.mark.trio
async def test_read_that_changes_the_state_fails_and_leaves_no_trace(autojump_clock, monkeypatch):
    monkeypatch.setitem(SOURCES, "object", f"{SOURCES['object']}{PEEK}")
    async with open_bank("object", 1) as sites:
        assert await sites.pay("CA")
        with pytest.raises(RuntimeError, match=r"Bank\.peek changed the state"):
            await sites.at["CA"].peek()
        assert await sites.paid("CA") == sites.told and sites.events["CA"].getvalue().count("read_changed_state") == 1


@pytest.mark.trio
async def test_only_a_class_that_asks_for_the_time_waits_while_the_clocks_are_disputed(autojump_clock, monkeypatch):
    monkeypatch.setattr("epaxos.engine.cluster_clock.ClusterClock.is_disputed", lambda *_: is_disputed)
    timed = SOURCES["object"].replace("self.paid[order] =", "epaxos.now(); self.paid[order] =")
    for source in SOURCES["object"], timed:
        monkeypatch.setitem(SOURCES, "object", source)
        is_disputed = False
        async with open_bank("object", 1) as sites:
            is_disputed = True
            assert await sites.pay("CA") == (source != timed)


@pytest.mark.trio
async def test_byte_order_mark_before_sql_is_skipped(autojump_clock):
    async with open_bank("sqlite", 1) as sites:
        await epaxos.sql(sites.at["CA"]).execute("\ufeff-- from a file\r\nINSERT INTO paid VALUES (1, 2)")
        assert await sites.paid("CA") == {1: 2}
