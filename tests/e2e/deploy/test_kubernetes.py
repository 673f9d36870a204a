"""The steps of deploy.md for Kubernetes, with the command lines, files and probes of the manifests."""

import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.deploy.hosts import IN_NAMESPACES, recipe, until
from tests.e2e.deploy.kubernetes import Kubernetes, host_of, open_kubernetes

pytestmark = IN_NAMESPACES

STRANGER = f"rediss://{host_of('epaxos-0')}?ssl_ca_certs=certs/ca.crt"
HEALTHY = "healthy: 3 of 3 ready, 1 voter may fail\n"
UPLOAD = recipe("Change a password or a user")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Kubernetes]:
    with open_kubernetes(tmp_path) as cluster:
        cluster.hosts.publish()
        cluster.shell(*recipe("Kubernetes"))
        until(lambda: all(pod.probe("liveness")[0] == 200 for pod in cluster.pods.values()))
        assert {pod.probe("readiness")[0] for pod in cluster.pods.values()} == {503}
        cluster.hosts.publish(*cluster.hosts.addresses)
        assert epaxos(cluster, "health --wait 600") == HEALTHY
        yield cluster


def epaxos(cluster: Kubernetes, line: str, pod: str = "epaxos-1", *, fails: bool = False) -> str:
    return cluster.shell(f"{'! ' * fails}kubectl exec {pod} -- sh -c 'epaxos {line} 2>&1'")


def set_id(cluster: Kubernetes) -> None:
    (line,) = (each for each in epaxos(cluster, "members --toml").splitlines() if each.startswith("cluster_id"))
    cluster.shell(f"sed -i '1i {line}' cluster.toml", *UPLOAD)


def test_a_pod_is_ready_only_as_a_voter_with_a_quorum(cluster: Kubernetes) -> None:
    def probes(name: str) -> tuple[int, int]:
        return cluster.pods[name].probe("liveness")[0], cluster.pods[name].probe("readiness")[0]

    cluster.shell("kubectl exec epaxos-1 -- test ! -w /tmp -a ! -w /etc/epaxos -a -w /var/lib/epaxos")
    assert "NOAUTH" in epaxos(cluster, f'get k --endpoint "{STRANGER}"', fails=True)
    assert cluster.pods["epaxos-0"].stop() == 0
    epaxos(cluster, "set k v")
    assert probes("epaxos-1") == probes("epaxos-2") == (200, 200)

    shutil.rmtree(cluster.claims / "data-epaxos-0")
    pod = cluster.start("epaxos-0")
    until(lambda: "members replace" in pod.probe("readiness")[1])
    assert probes("epaxos-0") == (200, 503)
    assert "\nepaxos_ready 0\n" in cluster.hosts.get(host_of("epaxos-0"), 9400, "/metrics")[1]
    assert epaxos(cluster, "health", fails=True).startswith("degraded: 2 of 3")
    cluster.shell(*recipe("Restart or replace a pod", 1), *recipe("Restart or replace a pod"))
    assert epaxos(cluster, "health --wait 600") == HEALTHY


def test_a_password_is_loaded_although_the_kubelet_is_late(cluster: Kubernetes) -> None:
    cluster.shell("echo new >next.password", """sed -i '1i next_password = { file = "next.password" }' cluster.toml""")
    assert cluster.shell(*(line for line in UPLOAD if "until" not in line and "health" not in line)) == ""
    until(lambda: all("nothing has changed" in pod.log.read_text() for pod in cluster.pods.values()))
    until(lambda: "has not loaded its file" in cluster.shell("kubectl exec epaxos-0 -- epaxos health || true"))
    assert "WRONGPASS" in epaxos(cluster, "get k --set password=new", fails=True)

    assert cluster.shell("echo newer >next.password", *UPLOAD) == HEALTHY
    assert epaxos(cluster, "health --set password=newer") == HEALTHY


def test_three_pods_grow_to_five_and_shrink_again(cluster: Kubernetes) -> None:
    set_id(cluster)
    config = cluster.folder / "cluster.toml"
    three = config.read_text()
    table = three[three.rindex("[[replica]]") : three.index("[tls]")]
    config.write_text(three + "".join(table.replace("epaxos-2", f"epaxos-{at}") for at in (3, 4)))
    cluster.shell("sed -i 's/replicas: 3/replicas: 5/' epaxos.yaml", *recipe("Grow to five"))
    assert epaxos(cluster, "health --wait 600") == "healthy: 5 of 5 ready, 2 voters may fail\n"
    context = ssl.create_default_context(cafile=cluster.folder / "certs" / "ca.crt")
    for pod in cluster.pods:
        for name in ("epaxos", "epaxos.default", "epaxos.default.svc", "epaxos.default.svc.cluster.local"):
            context.wrap_socket(cluster.hosts.connect(host_of(pod), 6379), server_hostname=name).close()

    config.write_text(three)
    cluster.shell("sed -i 's/replicas: 5/replicas: 3/' epaxos.yaml", *recipe("Shrink to three"))
    assert epaxos(cluster, "health --wait 600").startswith(HEALTHY.strip()) and len(cluster.pods) == 3


def test_keys_and_the_whole_cluster_come_back_from_the_volume_of_the_cronjob(cluster: Kubernetes) -> None:
    set_id(cluster)
    epaxos(cluster, "set greeting hello")
    cluster.pods.pop("epaxos-0").stop()
    assert cluster.start("epaxos-backup", "epaxos-backup").process.wait() == 0
    (backup,) = (cluster.claims / "epaxos-backups").iterdir()
    epaxos(cluster, "del greeting")
    assert f"{backup.name}: a verified backup" in cluster.shell(*recipe("Use a backup"))
    epaxos(cluster, f"restore /backups/{backup.name} --prefix greeting", "epaxos-shell")
    assert "hello" in epaxos(cluster, "get greeting")
    epaxos(cluster, "set greeting later")

    refused = cluster.shell("kubectl delete pod epaxos-shell", *recipe("Restore the whole cluster")[2:])
    assert "a restore overwrites nothing" in refused
    before = dict(cluster.files)
    cluster.shell("if", *recipe("Restore the whole cluster", 1), "then false; fi")
    assert cluster.files == before

    backup.with_name("20010101T030000Z.backup").touch()  # only the newest is read
    assert "restored as the new cluster" in cluster.shell(*recipe("Restore the whole cluster"))
    assert cluster.shell(*recipe("Restore the whole cluster", 1)) == HEALTHY
    assert "hello" in epaxos(cluster, "get greeting")
