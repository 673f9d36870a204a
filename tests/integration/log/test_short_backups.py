"""A backup or a recovery of an archive that has lost old entries is not called complete."""

from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.engine.log.fetched import Loss
from epaxos.engine.log.log_history import History
from epaxos.engine.snapshot.backups import Backups
from epaxos.engine.space import Space
from epaxos.testing import cluster as open_test_cluster
from tests.support.cluster import KIB, until
from tests.support.plain_log import append

pytestmark = pytest.mark.trio


async def test_short_backup_replaces_no_longer_one_and_silences_no_alarm(autojump_clock, monkeypatch, tmp_path):
    async with open_test_cluster(limits={"checkpoint_bytes": 64 * KIB}) as cluster:
        ca = cluster.replicas["CA"]
        await append(ca, range(60))
        await ca.snapshot(fresh=True)
        await trio.sleep(1)
        with monkeypatch.context() as small_disk:
            small_disk.setattr(Space, "spare_bytes", 100 * KIB)
            small_disk.setattr("epaxos.engine.preflight.Preflight._check_new_histories", lambda *_: None)
            await cluster.replace_disk("IR")
        ir = cluster.replicas["IR"]
        assert (await ca.backup(tmp_path / "whole"))["complete"]
        summary = await ir.backup(tmp_path / "short")
        assert (summary["complete"], summary["short_history"]) == (False, True)
        assert ca.status()["backup_at_s"] and not ir.status()["backup_at_s"]
        with pytest.raises(epaxos.EpaxosError, match="has entries before checkpoint"):
            await ir.backup(tmp_path / "whole")
        await ir.backup(tmp_path / "short")
        with pytest.raises(epaxos.EpaxosError, match="has entries before checkpoint"):
            await ir.backup(tmp_path / "whole", from_memory=True)  # of a plain log, that is a stale backup
        choose = Backups._snapshot
        monkeypatch.setattr(Backups, "_snapshot", lambda backups: (choose(backups)[0], True))  # its state is disputed
        with pytest.raises(epaxos.EpaxosError, match="with the last writes"):
            await ir.backup(tmp_path / "short")


@pytest.mark.parametrize("cause", ["limit", "snapshot"])
async def test_recovery_is_complete_only_if_a_limit_has_deleted_the_oldest_entries(
    make_config, monkeypatch, tmp_path, cause
):
    config = make_config(1)
    config = replace(config, limits=replace(config.limits, log_bytes=0))
    async with epaxos.open_replica(config, "CA", data=tmp_path / "data") as ca:
        await ca.append(b"old", retry_s=60)
        await ca.snapshot(fresh=True)
        await ca.append(b"new", retry_s=60)
        await until(lambda: ca.status()["history"]["first"])
        await ca.append(b"newer", retry_s=60)
    if cause == "snapshot":
        monkeypatch.setattr(History, "loss", Loss.SNAPSHOT)
    report = epaxos.recover(tmp_path / "data", tmp_path / "backup")
    assert (report["complete"], report["short_history"]) == (cause == "limit", cause == "snapshot")
