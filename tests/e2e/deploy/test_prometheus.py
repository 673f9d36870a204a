"""The command line of the systemd unit on three hosts, and a real Prometheus with the alerts and the dashboard."""

import json
import re
import subprocess
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlencode

from epaxos import Config
from epaxos.node.security import authority
from tests.e2e.deploy.hosts import DEPLOY, IN_NAMESPACES, OUTSIDE, UNIT_COMMAND, needs, open_hosts, until

pytestmark = [*IN_NAMESPACES, needs("prometheus")]

NAMES = ("ca", "va", "ir")


def test_alerts_fire_for_a_certificate_a_dead_replica_and_a_lost_quorum(tmp_path: Path) -> None:
    def query(expression: str) -> list[dict]:
        code, text = hosts.get(OUTSIDE, 9090, f"/api/v1/query?{urlencode({'query': expression})}")
        assert code in (200, 503), text
        return json.loads(text)["data"]["result"] if code == 200 else []

    def firing(alert: str) -> set[str]:
        found = query(f'ALERTS{{alertstate="firing",alertname=~"Epaxos{alert}"}}')
        return {each["metric"].get("instance", "cluster").removesuffix(":9400") for each in found}

    for name in ("prometheus.yml", "alerts.yml"):  # only the times are shorter
        (tmp_path / name).write_text(re.sub(r"(for|interval): \w+", r"\1: 1s", (DEPLOY / name).read_text()))
    with open_hosts(tmp_path, *NAMES) as hosts:
        hosts.publish()
        hosts.start(OUTSIDE, "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=series")
        (tmp_path / "cluster.toml").write_text('password = "word"\n')
        hosts.run(OUTSIDE, "sh", "-ec", "epaxos config new CA=ca VA=va IR=ir --tls >>cluster.toml; epaxos certs new")
        with (tmp_path / "log").open("a") as log:
            ca, va, ir = (hosts.start(at, *UNIT_COMMAND.replace("%i", at.upper()).split(), stderr=log) for at in NAMES)
        until(lambda: (tmp_path / "log").read_text().count("address_unknown") == 3)
        hosts.publish(*NAMES)
        until(lambda: len(query("epaxos_ready == 1")) == 3 and not firing(".*"))

        metrics = hosts.get("ca", 9400, "/metrics")[1]
        subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)
        panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
        expressions = [target["expr"].replace("$job", "epaxos") for panel in panels for target in panel["targets"]]
        hosts.run(OUTSIDE, "epaxos", "do", "set", "k", "v")  # the share of the fast path has no value without commands
        until(lambda: all(query(each.replace("$__rate_interval", "1m")) for each in expressions))

        hosts.run(OUTSIDE, "epaxos", "certs", "renew", "--days", "3")
        until(lambda: len(query("epaxos_tls_expiry_timestamp_seconds - time() < 4 * 86400")) == 3)
        assert not query('ALERTS{alertname="EpaxosCertificateExpiring"}')  # it is short-lived, and new
        with patch.object(authority, "BACKDATED", timedelta(days=30)):
            authority.Authority(Config.load(tmp_path / "cluster.toml")).renew(3)
        until(lambda: firing("CertificateExpiring") == {*NAMES})
        ir.kill()
        until(lambda: firing("ReplicaDown") == {"ir"} and not firing("QuorumLost"))
        va.kill()
        until(lambda: firing("QuorumLost") and firing("ReplicaNotReady") == {"ca"})
        ca.terminate()
        assert ca.wait() == 0
        until(lambda: firing("ReplicaDown") == {*NAMES} and firing("QuorumLost"))
