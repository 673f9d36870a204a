"""The data directory of a running replica is deleted, replaced, or can no longer be written."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from tests.support.world import in_a_world, result, told


class Large(epaxos.StateMachine):
    """Its snapshot is too large to wait in memory."""

    last = b""

    def apply(self, command):
        self.last = command
        return b""

    def save(self):
        yield from [self.last] + [bytes(1 << 20)] * 20

    def load(self, chunks):
        self.last, *_ = chunks


@pytest.fixture
def config(cluster_text):
    return epaxos.Config.parse(cluster_text(1, ports=free_ports(2)))


@pytest.mark.parametrize("is_copied_back", [False, True])
@pytest.mark.parametrize("name", ["", "records", "records/log", "records/data.mdb"])
def test_status_of_idle_replica_names_moved_files(name, is_copied_back, config, tmp_path):
    path = tmp_path / "ca" / name
    with epaxos.open_replica(config, "CA", data=tmp_path / "ca") as replica:
        aside = path.rename(tmp_path / "aside")
        if is_copied_back:
            (shutil.copytree if aside.is_dir() else shutil.copy)(aside, path)
        assert "has lost its files" in replica.status()["directory_failure"]


def test_status_of_idle_replica_names_read_only_directory(config, tmp_path, monkeypatch):
    with epaxos.open_replica(config, "CA", data=tmp_path / "ca") as replica:
        assert not replica.status()["directory_failure"]
        monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(path).name != "ca")  # no mode binds root
        assert "'ca' is read-only" in replica.status()["directory_failure"]


@pytest.mark.parametrize("from_memory", [False, True])
def test_backup_saves_the_state_of_a_deleted_directory(from_memory, config, tmp_path):
    with epaxos.open_replica(config, "CA", Large, data=tmp_path / "ca") as replica:
        replica.propose(b"before")
        shutil.rmtree((tmp_path / "ca").rename(tmp_path / "aside"))
        replica.propose(b"after")
        replica.backup(tmp_path / "backup", from_memory=from_memory)
    epaxos.load_state(tmp_path / "backup", machine := Large())
    assert machine.last == b"after"


@in_a_world
async def test_health_forbids_restarts_until_a_failed_write_is_repeated(world):
    world.is_calm = True
    await world.found(3)
    await trio.sleep(11)  # all progress is stored
    first, second, _ = world.hosts
    (obstacle := first.data / "identity.new").mkdir()
    await world.stop(second)
    world.start(second)
    await trio.sleep(2)
    assert "cannot be written (Is a directory)" in await told(world, 1, "health")
    assert "a restart is not safe" in await told(world, 1, "health", "--without", second.name)
    await world.stop(second)
    obstacle.rmdir()
    await trio.sleep(11)
    await result(world, "health", "--without", second.name)


@pytest.mark.parametrize("starts_on_old_copy", [False, True])
def test_replica_leaves_a_volume_intact_that_is_mounted_after_its_start(starts_on_old_copy, config, tmp_path):
    data, volume = tmp_path / "ca", tmp_path / "volume"
    if starts_on_old_copy:
        with epaxos.open_replica(config, "CA", data=data):
            pass
        shutil.copytree(data, volume)
    with epaxos.open_replica(config, "CA", data=volume) as replica:
        replica.propose(b"kept")
    with epaxos.open_replica(config, "CA", data=data) as replica:
        replica.propose(b"hidden")
        data.rename(tmp_path / "hidden")
        volume.rename(data)
        failure = replica.status()["directory_failure"]
    with epaxos.open_replica(config, "CA", data=data) as replica:
        assert next(iter(replica.log())).payload == b"kept"
    assert "mounted late" in failure and "epaxos backup" in failure


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
def test_systemd_tmpfiles_spares_the_directory_of_a_running_replica(config, tmp_path):
    (rules := tmp_path / "rules.conf").write_text(f"e {tmp_path} - - - 0\n")
    with epaxos.open_replica(config, "CA", data=tmp_path / "ca") as replica:
        subprocess.run(["systemd-tmpfiles", "--clean", rules], check=True, timeout=60)
        assert not rules.exists()
        assert not replica.status()["directory_failure"]
