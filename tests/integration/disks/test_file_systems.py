"""Data directories on NFS and tmpfs. `statfs` is replaced, except where the host has a real tmpfs."""

from dataclasses import replace
from pathlib import Path

import pytest

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.node.config import Address, ReplicaConfig
from epaxos.node.monitor.public import public_status
from epaxos.node.observe.health import Health, defects
from epaxos.runtime import system
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import place

NFS, TMPFS, EXT4 = 0x6969, 0x01021994, 0xEF53


@pytest.fixture
def config(cluster_text):
    return epaxos.Config.parse(cluster_text(1, ports=free_ports(2)))


@pytest.fixture
def mount(monkeypatch):
    """A function that puts a folder on a file system of some type. All other paths are on ext4."""

    def mount(folder, kind):
        def type_of(path):
            return kind if path.exists() and path.is_relative_to(folder) else EXT4

        folder.mkdir(exist_ok=True)
        monkeypatch.setattr(system, "_file_system_type", type_of)

    return mount


def test_unsafe_file_system_recognises_real_tmpfs():
    mounts = dict(line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines())
    for folder in "/dev/shm", "/proc":
        assert system.unsafe_file_system(Path(folder)) == ("tmpfs" if mounts[folder] == "tmpfs" else "")


@pytest.mark.parametrize("data", ["share", "share/new/ca", "link/ca"])
def test_new_directory_on_nfs_is_refused_and_leaves_nothing(config, tmp_path, mount, data):
    mount(tmp_path / "share", NFS)
    (tmp_path / "link").symlink_to("share")
    opening = epaxos.open_replica(config, "CA", data=tmp_path / data)
    with pytest.raises(epaxos.StorageError, match="cannot be on NFS"), opening:
        pass
    assert not any((tmp_path / "share").iterdir())


def test_existing_directory_on_nfs_opens_and_fails_health(config, tmp_path, mount):
    with epaxos.open_replica(config, "CA", data=tmp_path / "ca") as replica:
        replica.append(b"paid")
        assert not Health.of([replica.status()]).faults
    mount(tmp_path, NFS)
    with epaxos.open_replica(config, "CA", data=tmp_path / "ca") as replica:
        assert [each.payload for each in replica.log(follow=False)] == [b"paid"]
        assert "is on NFS" in Health.of([public_status(replica.status())]).faults["CA"]


@pytest.mark.trio
@pytest.mark.parametrize(
    ("kind", "hosts", "is_reported"),
    [
        (TMPFS, ["ca.test", "va.test"], True),
        (EXT4, ["ca.test", "va.test"], False),
        (TMPFS, ["ca.test", "ca.test"], False),
        (TMPFS, ["127.0.0.1", "127.0.0.2"], False),
    ],
)
async def test_health_reports_tmpfs_if_a_peer_is_on_another_host(config, tmp_path, mount, kind, hosts, is_reported):
    mount(tmp_path, kind)
    replicas = (
        ReplicaConfig(name=name, peer=Address(host, port), client=Address(host, 0))
        for name, host, port in zip(("CA", "VA"), hosts, (1, 2), strict=True)
    )
    config = replace(config, replicas=tuple(replicas), trusted_network=True)
    async with open_cluster(config, epaxos.PlainLog) as cluster:
        options = place(cluster, "CA") | {"data": tmp_path / "ca"}
        cluster.launch("VA")
        async with epaxos.open_replica(**options) as replica:
            await replica.append(b"paid", retry_s=30)
            assert any("is on tmpfs" in each for each in defects(replica.status())) == is_reported
