"""Replicas compare the settings that they must share, in virtual time."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import trio
from trio.testing import MockClock

from epaxos.node.config import Config
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.config.security import Secret, UserConfig
from epaxos.node.membership.settings import SharedSettings
from epaxos.node.peers.report import Report
from tests.conftest import MakeConfig
from tests.support.certificates import secured
from tests.support.cluster import Cluster, running, until
from tests.support.members import put

APP: Final = UserConfig(name="app", role="write", password=Secret(b"of the app"))
READER: Final = UserConfig(name="reader", role="read", password=Secret(b"of the reader"))


@pytest.fixture
def config(make_config: MakeConfig, tmp_path: Path) -> Config:
    return replace(secured(make_config(3), tmp_path), password=b"of the admin", users=(APP, READER))


def differences(cluster: Cluster) -> dict[str, Any]:
    return {name: replica.status()["settings_differ"] for name, replica in cluster.replicas.items()}


async def restart(cluster: Cluster, name: str, **settings: Any) -> None:
    await cluster.stop(name)
    cluster.files[name] = replace(cluster.config, **settings)
    await cluster.start(name)
    await trio.sleep(3)


@pytest.mark.trio
@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({"users": (READER, APP), "limits": LimitsConfig(window=7)}, []),
        ({"password": None}, ["password"]),
        ({"password": b"another"}, ["password"]),
        ({"users": (APP, replace(READER, password=Secret(b"another")))}, ["password"]),
        ({"users": (APP, replace(READER, role="admin"))}, ["user"]),
        ({"users": (APP, replace(READER, prefixes=(b"a:",)))}, ["user"]),
        ({"password": b"another", "limits": LimitsConfig(value_bytes=9)}, ["limits.value_bytes", "password"]),
    ],
)
async def test_both_sides_name_a_difference(
    autojump_clock: MockClock, config: Config, settings: dict[str, Any], names: list[str]
) -> None:
    async with running(config) as cluster:
        await restart(cluster, "VA", **settings)
        differing = {"CA": ["VA"], "VA": ["CA", "IR"], "IR": ["VA"]}
        assert differences(cluster) == {at: {peer: names for peer in peers if names} for at, peers in differing.items()}


@pytest.mark.trio
async def test_a_password_changes_by_a_rolling_restart(autojump_clock: MockClock, config: Config) -> None:
    async with running(config) as cluster:
        for count, name in enumerate(cluster.config.names, 1):
            await restart(cluster, name, password=b"the next one")
            assert await put(cluster, name) == count
            assert any(differences(cluster).values()) is (count < 3)


@pytest.mark.trio
async def test_a_peer_that_reports_no_settings_has_no_difference(
    autojump_clock: MockClock, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(config) as cluster:
        await restart(cluster, "VA", password=None)
        assert differences(cluster)["CA"]
        monkeypatch.setattr(SharedSettings, "add_to", lambda _, report: report)
        await until(lambda: not differences(cluster)["CA"])


@pytest.mark.parametrize("peers", ["off", "optional"])
def test_a_report_that_may_cross_a_plain_link_does_not_depend_on_a_password(config: Config, peers: str) -> None:
    plain = replace(config, tls=replace(config.tls, peers=peers))
    one, other = (SharedSettings(replace(plain, password=word)).add_to(Report()) for word in (b"one", b"other"))
    assert one == other


@pytest.mark.trio
async def test_the_status_and_the_log_have_nothing_to_test_a_guess_against(
    autojump_clock: MockClock, config: Config
) -> None:
    assert len({SharedSettings(config).add_to(Report()).passwords_mac for _ in range(2)}) == 2
    async with running(config) as cluster:
        await restart(cluster, "VA", password=b"another")
        replica = cluster.replicas["CA"]
        shown = str((replica.status(), replica.members(), replica.prometheus(), cluster.events("CA", "")))
        assert "settings_differ': {'VA': ['password']}" in shown
        for peer in replica._driver.membership.roster.others():
            for secret in (peer.report.passwords_key, peer.report.passwords_mac):
                assert secret and secret.hex()[:8] not in shown and repr(secret)[2:12] not in shown
