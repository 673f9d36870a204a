"""`until`: its rules in virtual time, and then each kind of handle."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.node.calls import waiting
from epaxos.node.embedding import object_port
from tests.support.cluster import DELAY_US, cut_off, running

FREE = "SELECT id FROM job"


@pytest.fixture
async def sites(autojump_clock, make_config):
    async with running(make_config(3), epaxos.SqliteMachine) as cluster:
        ca, ir = epaxos.sql(cluster.replicas["CA"]), epaxos.sql(cluster.replicas["IR"])
        await ca.execute("CREATE TABLE job (id INTEGER PRIMARY KEY, due)")
        yield cluster, ca, ir


@pytest.mark.trio
async def test_a_wait_ends_soon_after_the_write_and_logs_nothing(autojump_clock, sites):
    cluster, ca, ir = sites

    async def insert():
        await trio.sleep(7.3)
        await ca.execute("INSERT INTO job DEFAULT VALUES")

    await trio.sleep(1)
    began_s, before = trio.current_time(), cluster.replicas["IR"].status()["executed"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(insert)
        assert await epaxos.until(ir.query, FREE) == [(1,)]
        assert trio.current_time() - began_s < 7.5
    assert cluster.replicas["IR"].status()["executed"] == before + 1


@pytest.mark.trio
async def test_a_wait_ends_when_the_write_has_executed_and_not_when_that_is_on_disk(autojump_clock, sites):
    _, ca, ir = sites
    answered_s = []

    async def insert():
        await trio.sleep(0.5)
        await ca.execute("INSERT INTO job DEFAULT VALUES")
        answered_s.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(insert)
        await epaxos.until(ir.query, FREE)
        assert trio.current_time() - answered_s[0] < (DELAY_US + 5_000) / 1e6, "the way of the Commit"


@pytest.mark.trio
async def test_until_ignores_a_row_deleted_by_an_acknowledged_write(autojump_clock, sites):
    cluster, ca, ir = sites
    await ca.execute("INSERT INTO job DEFAULT VALUES")
    await epaxos.until(ir.query, FREE)
    cut_off(cluster, "IR")
    await ca.execute("DELETE FROM job")
    assert await epaxos.until(ir.query, FREE, stale=True) == [(1,)], "IR has not heard of it"
    cluster.network.heal()
    with pytest.raises(TimeoutError, match=r"still \[\] after 12 s"):
        await epaxos.until(ir.query, FREE, timeout_s=12)


@pytest.mark.trio
async def test_a_replica_that_is_cut_off_during_a_wait_says_so(autojump_clock, sites):
    cluster, _, ir = sites

    async def cut():
        await trio.sleep(1)
        cut_off(cluster, "IR")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cut)
        with pytest.raises(epaxos.Rejected, match="majority"):
            await epaxos.until(ir.query, FREE, timeout_s=10)


@pytest.mark.trio
async def test_a_query_that_tells_the_time_is_repeated_while_the_log_rests(autojump_clock, sites):
    _, ca, ir = sites
    began_s = trio.current_time()
    await ca.execute("INSERT INTO job (due) VALUES (julianday('now', '+2.5 seconds'))")
    assert await epaxos.until(ir.query, f"{FREE} WHERE due <= julianday('now')") == [(1,)]
    assert 2.45 < trio.current_time() - began_s < 2.7


class Alarm(epaxos.Replicated):
    def __init__(self) -> None:
        self.due: dict[str, datetime] = {}

    @epaxos.writes
    def set(self, name: str, after_s: float) -> None:
        self.due[name] = epaxos.now() + timedelta(seconds=after_s)

    @epaxos.reads
    def rings(self, name: str) -> str:
        return name if name in self.due and self.due[name] <= epaxos.now() else ""


@pytest.fixture
def file(tmp_path, cluster_text, monkeypatch):
    monkeypatch.setattr(waiting, "WAIT_S", 600)  # so that only the log and the time can end a wait
    monkeypatch.setattr(waiting, "RENEW_S", 600)
    (tmp_path / "cluster.toml").write_text(cluster_text(1, ports=free_ports(2)))
    return tmp_path / "cluster.toml"


def replica(file):
    return epaxos.replicate(Alarm, file, "CA", data=file.parent / "CA", clients=True, log=logging.getLogger("alarm"))


@pytest.mark.parametrize("kind", ["local", "stale", "worker", "worker of 0.5.0"])
def test_a_handle_that_blocks_waits_for_a_write_and_for_the_time(kind, file, monkeypatch):
    is_waiting, sleep = threading.Event(), trio.sleep

    async def rest(seconds):
        if seconds >= waiting.REST_S:
            is_waiting.set()
        await sleep(seconds)

    async def unknown(*_):
        raise ValueError("this replica runs a replicated object")

    if kind == "worker of 0.5.0":
        monkeypatch.setattr(object_port, "await_change", unknown)
    with replica(file) as local, epaxos.connect(Alarm, file) as worker, ThreadPoolExecutor(1) as pool:
        alarm = {"local": local, "stale": epaxos.stale(local)}.get(kind, worker)
        with pytest.raises(TimeoutError):
            epaxos.until(alarm.rings, "tea", timeout_s=0.05)
        monkeypatch.setattr(waiting, "trio", type("Trio", (), {**vars(trio), "sleep": rest}))
        rung = pool.submit(epaxos.until, alarm.rings, name="tea")
        assert is_waiting.wait(60)
        alarm.set("tea", 0.2)
        assert rung.result() == "tea"


@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), trio.run], ids=["asyncio", "trio"])
def test_an_awaited_handle_waits(run, file):
    async def main():
        async with replica(file) as local, epaxos.connect(Alarm, file) as worker:
            for name, alarm in (("tea", local), ("egg", worker)):
                await alarm.set(name, 0.2)
                assert await epaxos.until(alarm.rings, name) == name

    run(main)


def test_only_a_read_is_waited_for(file):
    with epaxos.connect(Alarm, file) as alarm, epaxos.connect(epaxos.SqliteMachine, file) as db:
        for wrong in (alarm.set, db.execute, Alarm.rings, Alarm().rings, "", lambda: 1):
            with pytest.raises(TypeError, match=r"expected `db\.query`"):
                epaxos.until(wrong)
        with pytest.raises(ValueError, match="timeout_s"):
            epaxos.until(alarm.rings, "tea", timeout_s=None)
