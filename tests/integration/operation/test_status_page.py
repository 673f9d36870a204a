"""The page about the status has every column, field, metric and event that a replica can show, and no other."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

import pytest
from trio.testing import MockClock

from epaxos.protocols.registry import PROTOCOLS
from tests.conftest import MakeConfig
from tests.support.cluster import running
from tests.support.status_page import PAGE, ROOT, cells

CLIENTS: Final = {"clients.connected", "clients.max", "clients.refused", "clients.evicted"}
"""Fields that the front end adds to the replica's own."""
WITH_TLS: Final = {
    "epaxos_tls_expiry_timestamp_seconds",
    "epaxos_tls_renewal_timestamp_seconds",
    "epaxos_tls_reload_failed",
}
"""Metrics that a replica without TLS lacks."""
WITH_CLIENTS: Final = {
    "epaxos_clients",
    "epaxos_clients_max",
    "epaxos_clients_refused_total",
    "epaxos_clients_evicted_total",
}
"""Metrics that an embedded replica lacks."""
OF_OBJECTS: Final = {f"epaxos_object_{key}" for key in ("requests", "tasks", "due_tasks", "failing_tasks")}
"""Metrics that only a replicated object has."""


def fields(status: Mapping[str, Any], before: str = "") -> Iterator[str]:
    """Yield the paths of all values. Any peer stands for all, and so does any reason of a failure."""
    for key, value in status.items():
        if key == "peers":
            yield from fields({"peers.NAME": next(iter(value.values()))})
        elif key == "failed":
            yield "failed.REASON"
        elif isinstance(value, dict) and value and key != "history":  # it may be null, so one row has all of it
            yield from fields(value, f"{before}{key}.")
        else:
            yield before + key


@pytest.mark.trio
async def test_fields_and_metrics(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    found, metrics = set(CLIENTS), WITH_TLS | WITH_CLIENTS | OF_OBJECTS
    for protocol in PROTOCOLS:
        async with running(replace(make_config(3), protocol=protocol)) as cluster:
            found |= {*fields(cluster.replicas["CA"].status())}
            await cluster.replicas["CA"].local_reads("")
            metrics |= {*re.findall(r"^# TYPE (\w+)", cluster.replicas["CA"].prometheus(), re.MULTILINE)}
    assert cells(PAGE, 2) == found
    assert cells(PAGE, 3) | {"epaxos_events_total"} == metrics


def test_the_guide_names_metrics_that_exist() -> None:
    page = (ROOT / "docs" / "how-to" / "operate.md").read_text(encoding="utf-8")
    assert {*re.findall(r"\bepaxos_\w+", page)} <= cells(PAGE, 3)


def test_columns() -> None:
    source = (ROOT / "epaxos" / "cli" / "status.py").read_text(encoding="utf-8")
    columns = {" ".join(name.replace("\\n", " ").split()) for name in re.findall(r'Column\("(.+?)"', source)}
    assert cells(PAGE.partition("## Events")[0], 1) == columns


CALLS: Final = (
    r"(?:\.event|\._(?:complain|report|warn|warn_once|note)|\.note|\.announce|\bNote|\bline)[(,]\s*(?:event=)?"
)


def test_events() -> None:
    rooms = [path for path in (ROOT / "epaxos").rglob("*.py") if "testing" not in path.parts]
    source = "\n".join(path.read_text(encoding="utf-8") for path in rooms)
    named = re.findall(rf'{CALLS}"(\w+)"(?: if .+? else "(\w+)")?', source)
    reported = re.findall(r'(?:Progress\(\S+, |(?:_EVENT|\bevent): Final = |warnings.__setitem__, \()"(\w+)"', source)
    assert cells(PAGE.partition("## Events")[2], 0) == {*reported, *(name for names in named for name in names if name)}
