"""A directory below the oldest cluster version is raised only once this release can serve from it."""

import json
import subprocess
import sys
import tarfile
from unittest import mock

import pytest

import epaxos
from epaxos.storage.directory import DataDirectory
from epaxos.storage.identity import OLDEST_VERSION
from tests.compat import objects, program
from tests.compat.evaluating import until
from tests.compat.releases import HERE, RELEASES, extract, release
from tests.compat.restarts import NAMES, Restart

OLD = [each for each in RELEASES if each.schema < OLDEST_VERSION][-1]


def versions(directory):
    identity = json.loads((directory / "identity").read_bytes())
    return identity["schema"], identity["agreed"], identity["in_use"]


def unpack(name, folder):
    with tarfile.open(HERE / "data" / f"{name}.tar.xz") as archive:
        extract(archive, folder)


@pytest.mark.quick
@pytest.mark.trio
async def test_a_start_that_cannot_load_raises_nothing(tmp_path):
    class Unloadable(program.Notes):
        def load(self, chunks):
            raise ValueError("a bad deploy")

    unpack("0.2.0-epaxos-notes", tmp_path)
    config = program.configuration("epaxos", {})
    with pytest.raises(epaxos.MachineError, match="a bad deploy"):
        async with epaxos.open_replica(config, "CA", Unloadable(), data=tmp_path / "CA"):
            pass
    assert versions(tmp_path / "CA") == (release("0.2.0").schema,) * 3


@pytest.mark.quick
@pytest.mark.trio
async def test_a_start_that_ends_between_the_two_writes_is_completed_by_the_next(tmp_path):
    unpack(f"objects/{OLD.version}", tmp_path)
    failing = mock.patch.object(DataDirectory, "use", side_effect=epaxos.StorageError("the power is cut"))
    with failing, pytest.raises(epaxos.StorageError, match="the power is cut"):
        async with objects.running(objects.Shop, tmp_path):
            pass
    assert versions(tmp_path / "CA") == (OLDEST_VERSION, OLDEST_VERSION, OLD.schema)
    async with objects.running(objects.Shop, tmp_path) as handles:
        assert [await handle.everything() for handle in handles] == [objects.expected()] * len(handles)
    assert {versions(tmp_path / name) for name in program.NAMES} == {(OLDEST_VERSION,) * 3}


def epaxos_says(folder, *words):
    done = subprocess.run([sys.executable, "-m", "epaxos", *words], cwd=folder, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.e2e
def test_a_start_beside_older_peers_can_go_back_and_commands_name_the_cause(tmp_path, cluster_text):
    with Restart(OLD.version, tmp_path, cluster_text, "log_replica") as cluster:
        cluster.replicas["CA"]("replica.append(b'one', retry_s=60)")
        for command, words in (("health", "unknown: the replicas run"), ("finish-upgrade", "release is too old")):
            code, said = epaxos_says(tmp_path, command)
            assert code == 1 and words in said
        cluster.replicas["CA"].stop()
        (new,) = cluster.start(["CA"])
        assert new("'serves'") == ""
        assert "Stop all replicas" in (tmp_path / "CA.log").read_text()
        (old,) = cluster.start(["CA"], OLD.source)
        old("replica.append(b'two', retry_s=60)")
        assert old("[entry.payload for entry in replica.log('', follow=False)]") == "[b'one', b'two']"


@pytest.mark.e2e
def test_a_new_read_replica_finishes_no_upgrade(tmp_path, cluster_text):
    with Restart(OLD.version, tmp_path, cluster_text, "log_replica") as cluster:
        cluster.kill()
        file = tmp_path / "cluster.toml"
        peer, client = cluster.ports[6:]
        table = f'name = "JP"\npeer = "127.0.0.1:{peer}"\nclient = "127.0.0.1:{client}"\nread_replica = true'
        file.write_text(f"{file.read_text()}\n[[replica]]\n{table}\n")
        for voter in cluster.start(NAMES, RELEASES[-1].source):
            voter("replica.append(b'one', retry_s=60)")
        cluster.start(["JP"])
        until(lambda: "finish-upgrade" in (tmp_path / "JP.log").read_text(), "the read replica names the remedy")
        assert {versions(tmp_path / name) for name in NAMES} == {(OLD.schema,) * 3}
