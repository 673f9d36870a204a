"""Each file of `deploy/`, checked by its own validator."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import COMPOSE, DEPLOY, MANIFESTS, NETEM, needs, pod_of
from tests.support.status_page import PAGE, cells

VALIDATORS = (
    "dockerfile-utils lint Dockerfile",
    "dockerfile-utils lint compose/Dockerfile",
    "docker-compose -f compose/compose.yaml config --quiet",
    "docker-compose -f compose/netem.yaml config --quiet",
    "promtool check config prometheus.yml",
)


@pytest.mark.e2e
@pytest.mark.parametrize("line", [pytest.param(line, marks=needs(line.split()[0])) for line in VALIDATORS])
def test_a_validator_accepts_its_file(line: str) -> None:
    subprocess.run(line.split(), cwd=DEPLOY, check=True, timeout=WITHIN_S)


@pytest.mark.e2e
@needs("systemd-analyze")
@pytest.mark.parametrize("name", ["epaxos@.service", "epaxos-backup.service", "epaxos-backup.timer"])
def test_a_unit(name: str, tmp_path: Path) -> None:
    for each in DEPLOY.glob("epaxos*"):
        (tmp_path / each.name.replace("@", "@CA")).write_text(each.read_text().replace("/opt/epaxos", sys.prefix))
    unit = tmp_path / name.replace("@", "@CA")
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=WITHIN_S)
    assert done.returncode == 0 and unit.name not in done.stderr, done.stderr  # an unknown key is only a warning


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_manifests() -> None:
    validator = pytest.importorskip("kubernetes_validate.utils")
    for manifest in MANIFESTS.values():
        validator.validate(manifest, validator.latest_version(), strict=True)
    misspelled = {**MANIFESTS["Service", "epaxos"], "spec": {"prots": []}}
    with pytest.raises(validator.ValidationError):
        validator.validate(misspelled, validator.latest_version(), strict=True)


def test_all_pods_are_confined_like_a_replica_and_the_restored_volume_is_like_its_own() -> None:
    def confinement(pod: dict) -> list:
        (container,) = pod["containers"]
        return [pod["automountServiceAccountToken"], pod["securityContext"], container["securityContext"]]

    replicas, claim = MANIFESTS["StatefulSet", "epaxos"], MANIFESTS["PersistentVolumeClaim", "data-epaxos-0"]
    for pod in filter(None, map(pod_of, MANIFESTS.values())):
        assert confinement(pod) == confinement(pod_of(replicas))
    assert claim["spec"] == replicas["spec"]["volumeClaimTemplates"][0]["spec"]
    assert claim["metadata"]["labels"] == replicas["spec"]["selector"]["matchLabels"]


def test_the_compose_files_differ_only_in_their_delays() -> None:
    for name in ("ca", "va", "ir"):
        own, region = dict(NETEM[name]), NETEM[f"{name}-region"]
        assert own.pop("network_mode") == f"service:{name}-region"
        assert COMPOSE[name] == own | {"command": [*own["command"], "--emulate", "gryff5"], "ports": region["ports"]}
    assert COMPOSE["prometheus"] == NETEM["prometheus"]


@pytest.mark.e2e
@needs("promtool")
def test_the_alert_for_an_old_backup() -> None:
    subprocess.run(
        ["promtool", "test", "rules", Path(__file__).with_name("backup_alert.yml")], check=True, timeout=WITHIN_S
    )


@pytest.mark.parametrize("name", ["alerts.yml", "grafana.json"])
def test_only_metrics_that_exist_are_used(name: str) -> None:
    assert {*re.findall(r"\b(epaxos_\w+?)(?:_bucket|_count)?\b", (DEPLOY / name).read_text())} <= cells(PAGE, 3)


def test_the_image_is_built_from_files_of_its_context() -> None:
    copied = " ".join(re.findall(r"^COPY (\w.*) \S+$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)).split()
    assert {*copied} == {*re.findall("!(.+)", (DEPLOY.parent / ".dockerignore").read_text())}
    assert all((DEPLOY.parent / path).exists() for path in copied)
