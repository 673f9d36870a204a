"""When scrubs run, and what the status says of one that fails or does not end."""

from contextlib import closing
from unittest.mock import Mock

import pytest
import trio

from epaxos.errors import Refused
from epaxos.node.health.scrubber import Scrubber
from epaxos.node.observe.findings import Findings
from epaxos.storage.memory import MemoryDisk
from epaxos.storage.scrub import Scrub
from epaxos.storage.wal_store import WalStore

pytestmark = pytest.mark.trio

DAY_S = 86_400
INTACT = (), (), 0


@pytest.fixture
def store(tmp_path):
    with closing(WalStore.open(tmp_path)) as opened:
        yield opened


async def test_a_scrub_that_is_overdue_or_fails_is_reported_until_one_succeeds(store, monkeypatch, mock_clock):
    findings = Findings(Mock(), lambda: INTACT)
    scrubber = Scrubber(store, DAY_S, findings, Mock())

    async def until(is_so):
        while not is_so(findings.status()["scrub"]):
            mock_clock.jump(600)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        with monkeypatch.context() as patch:
            patch.setattr(Scrub, "step", lambda _: [])
            nursery.start_soon(scrubber.run)
            await until(lambda scrub: scrub["failure"] == "it has not ended after 24 h")
            assert scrubber.ask() == 2
            patch.setattr(Scrub, "step", Mock(side_effect=OSError("no device")))
            await until(lambda scrub: scrub["ended"] >= 2)
            assert (findings.status()["scrub"]["failure"], findings.status()["scrub"]["passes"]) == ("no device", 0)
        await until(lambda scrub: scrub["passes"])
        assert not findings.status()["scrub"]["failure"]
        nursery.cancel_scope.cancel()


async def test_the_advice_for_a_damaged_page_does_not_tell_the_operator_to_stop_other_replicas(
    store, monkeypatch, mock_clock
):
    def step(scrub):
        scrub.bad_page, scrub.is_done = "page 7 has a wrong header", True
        return []

    monkeypatch.setattr(Scrub, "step", step)
    findings = Findings(Mock(), lambda: INTACT)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Scrubber(store, DAY_S, findings, Mock()).run)
        while not findings.damage:
            mock_clock.jump(60)
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert "page 7" in findings.damage
    assert "Stop no other replica" in findings.damage
    assert "recover" not in findings.damage


async def test_a_replica_without_a_disk_refuses_a_scrub_request():
    with pytest.raises(Refused, match="no disk"):
        Scrubber(MemoryDisk(), DAY_S, Findings(Mock(), lambda: INTACT), Mock()).ask()
