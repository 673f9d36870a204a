"""Deploys that change a type, with and without `lockstep`."""

import pytest

from tests.support.cluster import until
from tests.support.type_deploys import CHANGES, edited, open_shop, release, run, source_of


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 16))])
def test_lockstep_loses_no_write_while_a_type_changes(seed):
    assert run(seed)["acknowledged"]


@pytest.mark.slow
def test_deploys_of_types_fail_without_lockstep():
    with pytest.raises(ExceptionGroup) as caught:
        for seed in range(4):
            run(seed, has_lockstep=False)
    assert caught.group_contains(AssertionError, match="is lost|has taken effect|sites differ|is not that of")


@pytest.mark.slow
@pytest.mark.trio
async def test_finish_upgrade_puts_lockstep_in_force_under_load(autojump_clock, monkeypatch):
    def in_force():
        return {sites.replica(name).machine.revisions.in_force["edit"][:2] for name in sites.names}

    async def roll(source):
        for name in sites.names:
            await sites.stop(name, kill=name == "VA")
            await sites.start(release(source), name)
            await until(lambda at=name: at in sites.at and sites.replica(at).status()["ready"])
        await sites.check()

    monkeypatch.setattr("epaxos.shell.driver.SCHEMA_VERSION", 9)
    monkeypatch.setattr("epaxos.testing.virtual.disk.SCHEMA_VERSION", 9)
    async with open_shop(source := source_of("dataclass")) as sites:
        monkeypatch.undo()
        await roll(source)
        assert in_force() == {"1("}
        await until(lambda: not sites.replica("CA").finish_upgrade())
        await until(lambda: in_force() == {"1+"})
        await roll(edited(source, CHANGES["new field"]))
