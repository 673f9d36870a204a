"""Replicas compare the settings that they must share, in virtual time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import pytest
import trio
from trio.testing import MockClock

from epaxos.config import Config
from epaxos.config.limits import LimitsConfig
from epaxos.config.security import Secret, UserConfig
from epaxos.membership.settings import SharedSettings
from epaxos.peers.report import Report
from epaxos.security.equality import EqualityTest
from tests.conftest import MakeConfig
from tests.support.cluster import Cluster, running, until
from tests.support.members import put

APP: Final = UserConfig(name="app", role="write", password=Secret(b"of the app"))
READER: Final = UserConfig(name="reader", role="read", password=Secret(b"of the reader"))


def with_logins(config: Config) -> Config:
    return replace(config, password=b"of the admin", users=(APP, READER))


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
    autojump_clock: MockClock, make_config: MakeConfig, settings: dict[str, Any], names: list[str]
) -> None:
    async with running(with_logins(make_config(2))) as cluster:
        await restart(cluster, "VA", **settings)
        expected = {"CA": {"VA": names}, "VA": {"CA": names}} if names else {"CA": {}, "VA": {}}
        assert differences(cluster) == expected


@pytest.mark.trio
async def test_a_password_changes_by_a_rolling_restart(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(with_logins(make_config(3))) as cluster:
        for count, name in enumerate(cluster.config.names, 1):
            await restart(cluster, name, password=b"the next one")
            assert await put(cluster, name) == count
            assert any(differences(cluster).values()) is (count < 3)


@pytest.mark.trio
async def test_a_peer_that_reports_no_settings_has_no_difference(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(with_logins(make_config(2))) as cluster:
        await restart(cluster, "VA", password=None)
        assert differences(cluster)["CA"]
        monkeypatch.setattr(SharedSettings, "add_to", lambda _, report, peers: report)
        await until(lambda: not differences(cluster)["CA"])


def test_a_report_depends_on_a_password_only_through_a_random_challenge(make_config: MakeConfig) -> None:
    one, again, other = (
        SharedSettings(replace(make_config(1), password=password)).add_to(Report(), [])
        for password in (b"one", b"one", b"other")
    )
    assert one.challenge != again.challenge
    assert one._replace(challenge=b"") == other._replace(challenge=b"")


def test_a_response_to_another_challenge_decides_nothing() -> None:
    mine, theirs, third = (EqualityTest(b"secret") for _ in range(3))
    responses = mine.respond(theirs.challenge)
    assert responses.verdict((theirs.respond(third.challenge).own,)) is None
    assert responses.verdict((theirs.respond(third.challenge).own, theirs.respond(mine.challenge).own)) is True
