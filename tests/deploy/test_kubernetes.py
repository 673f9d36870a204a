"""The command line, files and probes of the StatefulSet, without Kubernetes."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.deploy.hosts import BACKUP, DEPLOY, IN_NAMESPACES, KUBERNETES, OUTSIDE, open_hosts, recipe, until

pytestmark = IN_NAMESPACES

(SET,) = (each for each in KUBERNETES if each["kind"] == "StatefulSet")
POD = SET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
RECIPE = recipe("Kubernetes")
HOSTS = [f"{SET['metadata']['name']}-{at}.{SET['spec']['serviceName']}" for at in range(SET["spec"]["replicas"])]
STRANGER = f"rediss://{HOSTS[0]}?ssl_ca_certs=certs/ca.crt"


def test_the_recipe_creates_the_secrets_that_the_pods_mount() -> None:
    created = {line.split()[4] for line in RECIPE if line.startswith("kubectl create secret")}
    for pod in (POD, BACKUP[-1]["spec"]["jobTemplate"]["spec"]["template"]["spec"]):
        (config,) = (each["projected"]["sources"] for each in pod["volumes"] if "projected" in each)
        assert {each["secret"]["name"] for each in config if "secret" in each} == created


def test_a_pod_is_ready_only_as_a_voter_with_a_quorum(tmp_path: Path) -> None:
    def start(host: str):
        pod = host.partition(".")[0]
        return hosts.start(host, "epaxos", *(word.replace("$(POD_NAME)", pod) for word in CONTAINER["args"]))

    def probe(host: str, kind: str) -> tuple[int, str]:
        request = CONTAINER[f"{kind}Probe"]["httpGet"]
        (port,) = (each["containerPort"] for each in CONTAINER["ports"] if each["name"] == request["port"])
        return hosts.get(host, port, request["path"])

    shutil.copy(DEPLOY / "kubernetes" / "cluster.toml", tmp_path)
    with open_hosts(tmp_path, *HOSTS) as hosts:
        hosts.run(OUTSIDE, "sh", "-ec", "\n".join(line for line in RECIPE if not line.startswith(("cd ", "kubectl "))))
        hosts.run(OUTSIDE, "sh", "-ec", "mv certs secret; mkdir certs")
        for item in POD["volumes"][0]["projected"]["sources"][1]["secret"]["items"]:
            (tmp_path / item["path"]).symlink_to(tmp_path / "secret" / item["key"])
            (tmp_path / item["path"]).chmod(POD["volumes"][0]["projected"]["defaultMode"])
        first, *others = HOSTS
        hosts.publish()
        process = start(first)
        until(lambda: probe(first, "liveness")[0] == 200)
        assert probe(first, "readiness")[0] == 503
        for host in others:
            start(host)
        hosts.publish(*HOSTS)
        until(lambda: all(probe(host, "readiness")[0] == 200 for host in HOSTS))
        hosts.run(first, "epaxos", "status", "--wait", "600")
        assert hosts.run(first, "epaxos", "health") == "healthy: 3 of 3 ready, 1 voter may fail\n"
        assert "NOAUTH" in hosts.run(first, "sh", "-c", f"! epaxos get k --endpoint '{STRANGER}' 2>&1")
        process.terminate()
        assert process.wait() == 0

        shutil.rmtree(tmp_path / first)  # the pod loses its volume
        start(first)
        until(lambda: "members replace" in probe(first, "readiness")[1])
        assert (probe(first, "liveness")[0], probe(first, "readiness")[0]) == (200, 503)
        assert "\nepaxos_ready 0\n" in hosts.get(first, 9400, "/metrics")[1]
        assert hosts.run(others[0], "sh", "-c", "! epaxos health").startswith("degraded: 2 of 3")
        hosts.run(others[0], "epaxos", "members", "replace", "epaxos-0")
        hosts.wait_ready()
