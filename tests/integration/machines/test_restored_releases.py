"""A backup of a machine with `save` is restored with edited code. It answers `OK`, so no result shows the edit."""

import re
from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.node.driver import Driver
from tests.support.backups import back_up_stale, configure as configure, opened
from tests.support.bank import Bank, Greedy

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("unsaved_stops")]


async def restored(config, source):
    """Make a payment, and restore it into `new`. Return the configuration of that cluster."""
    async with opened(config, "CA", "old", Bank) as replica:
        await replica.propose(b"ann", retry_s=60)
        if source == "stale":
            await back_up_stale(replica, "backup")
        elif source == "backup":
            await replica.backup("backup")
    if source == "recover":
        epaxos.recover(["old/CA"], "backup")
    return replace(config, cluster_id=epaxos.restore("backup", config, "CA", data="new/CA")["cluster_id"])


async def paid(config, machine):
    async with opened(config, "CA", "new", machine) as replica:
        return await replica.read(lambda bank: bank.paid, retry_s=60)


@pytest.fixture(autouse=True)
def without_quiet_snapshots(monkeypatch):
    monkeypatch.setattr("epaxos.engine.snapshot.comparisons.SMALL_BYTES", -1)


async def test_backup_ends_at_a_snapshot_so_edited_code_restores_it(configure):
    assert await paid(await restored(configure(1), "backup"), Greedy) == {"ann": 98}


@pytest.mark.parametrize("source", ["stale", "recover"])
async def test_writes_after_the_snapshot_of_a_backup_run_only_under_their_release(configure, source):
    config = await restored(configure(1), source)
    for _ in range(2):
        with pytest.raises(
            epaxos.MachineError, match=r"the backup ends with calls .* differs in the name of the class"
        ):
            await paid(config, Greedy)
    assert await paid(config, Bank) == {"ann": 98}


async def test_token_lets_edited_code_run_the_writes_of_a_backup(configure, monkeypatch):
    config = await restored(configure(1), "stale")
    with pytest.raises(epaxos.MachineError) as refused:
        await paid(config, Greedy)
    monkeypatch.setenv(*re.search("`(EPAXOS_RERUN)=(.+)`", str(refused.value)).groups())
    assert await paid(config, Greedy) == {"ann": 91}


async def test_start_that_ends_before_the_writes_of_a_backup_leaves_them_to_their_release(configure, monkeypatch):
    def crash(driver):
        raise trio.BrokenResourceError

    config = await restored(configure(1), "stale")
    with monkeypatch.context() as crashing, pytest.raises(trio.BrokenResourceError):
        crashing.setattr(Driver, "first_turn", crash)
        await paid(config, Bank)
    with pytest.raises(epaxos.MachineError, match="the backup ends with calls"):
        await paid(config, Greedy)
