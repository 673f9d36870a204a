"""The load `embedded` finds the faults of rollbacks and of rising limits, and its long lives find none."""

import re
from functools import partial

import pytest
import trio

from epaxos.cli.app import run
from tests.search.operations import first_write
from tests.search.operations.embedded import rolling, steps
from tests.search.operations.embedded.life import SERVES_WITHIN_S, Life, handle_of
from tests.search.operations.embedded.lists import Lists
from tests.search.operations.hosts import Release
from tests.search.operations.older import older_bootstrap
from tests.search.operations.seeds import LOADS, run_seed, run_seeds
from tests.support.cluster import until
from tests.support.internal_limits import internal_limits

WRONG_STATE = "misses an acknowledged write|had another result"


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "bug", "complaint"),
    [
        ("epaxos.machines.opaque.OpaqueMachine.check_format", lambda self, version: None, WRONG_STATE),
        ("epaxos.node.assembly.FRAME_BYTES_MAX", 2 << 20, "a large write fails"),
    ],
)
def test_seeds_find_a_removed_rule(name, bug, complaint, monkeypatch):
    monkeypatch.setattr(name, bug)
    seeds = run_seeds(run, range(1, 301), load="embedded")
    found = next((each for each in seeds if re.search(complaint, each.violation)), None)
    assert found is not None
    print(found.seed, found.violation)


def play(script, monkeypatch):
    """Run a script in the world of the load, with three voters that have not started. Fail at any violation."""

    async def begin(life, result):
        life.protocol = "epaxos"
        life.machine = Lists
        life.release = Release(2)
        life.prefixes = []
        life.voters = [life.set_up() for _ in range(3)]
        for host in life.voters:
            host.file.write_text(life.config(life.voters, ""))
        await script(life, *life.voters)

    monkeypatch.setitem(LOADS, "embedded", (Life, begin))
    result = run_seed(run, 1, load="embedded")
    print(*result.story, sep="\n")
    assert not result.violation


@pytest.mark.slow
def test_first_write_may_wait_for_an_undecided_instance_of_a_voter_that_is_down(monkeypatch):
    def awaited_orphan_s(driver, running, real=first_write._awaited_orphan_s):
        pauses_s.append(real(driver, running))
        return pauses_s[-1]

    async def script(life, proposer, witness, absent):
        await life.must_serve()
        life.is_calm = True
        await life.stop(absent)
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(life.at, proposer, lambda replica: replica.barrier(), 1)
            driver = witness.replica.driver
            while (status := driver.engine.protocol.status())["known"] == status["decided"]:
                await driver.next_change.park()
            life.kill(proposer)
        await life.stop(proposer, witness)
        await life.repair([proposer])
        await until(lambda: handle_of(witness))
        async with first_write.watch_first_write(life, witness):
            assert await life.at(witness, life.write) is True

    pauses_s = []
    monkeypatch.setattr(first_write, "_awaited_orphan_s", awaited_orphan_s)
    play(script, monkeypatch)
    assert any(pauses_s)


@pytest.mark.slow
def test_operator_rolls_back_the_format_of_an_outdated_read_replica(monkeypatch):
    async def script(life, *voters):
        await life.must_serve()
        reader = life.set_up("", "--read-replica")
        life.release = Release(2, snapshot_version=1)
        await rolling._restart(life, reader, Release(1, snapshot_version=0))
        assert reader.is_running and reader.release == Release(2, snapshot_version=0)

    play(script, monkeypatch)


@pytest.mark.slow
def test_operator_replaces_a_voter_that_never_started(monkeypatch):
    async def script(life, first, second, late):
        with older_bootstrap():  # a new cluster would wait for the late voter
            await life.must_serve(late)
        life.cluster.hosts.remove(late)
        successor = life.set_up(late.name, "--join")
        assert late.disk == successor.disk == ""
        await steps._change(life, [first, second, successor], "replace_member", late.name)
        await life.must_serve()
        assert successor.disk in [
            row["disk"] for row in handle_of(first).members()["members"] if row["role"] == "voter"
        ]

    play(script, monkeypatch)


@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=pytest.mark.slow if each <= 5 else pytest.mark.long) for each in range(1, 61)]
)
def test_embedded_life_of_twenty_steps(seed, monkeypatch):
    monkeypatch.setattr("tests.search.operations.embedded.steps.STEPS_A_LIFE", (20, 20))
    result = run_seed(run, seed, load="embedded")
    print(*result.story, sep="\n")
    assert not result.violation and len(result.steps) >= 20


@pytest.mark.long
def test_a_large_log_in_tiny_pages_has_time_to_reach_a_far_voter(monkeypatch):
    """After the restore, two voters at 80 ms fetch over 100,000 parts each."""

    async def script(life, *voters):
        life.retains_log = True
        life.page_bytes = 150
        for host in voters:
            host.file.write_text(life.config(voters, ""))
            for other in voters:
                life.network.path(host, other).delay_us = 40_000
        with internal_limits(history_page_bytes=life.page_bytes):
            await life.must_serve()
            life.is_calm = True
            for _ in range(20):
                assert await life.at(voters[0], partial(life.write, size_bytes=850_000)) is True
            await steps.checkpoint(life)
            began_s = trio.current_time()
            await steps.restore(life)
        assert trio.current_time() > began_s + SERVES_WITHIN_S

    play(script, monkeypatch)
