"""Replicas on hosts that differ: they log the difference, and stop for what only they lack."""

from functools import partial

import pytest
import trio

import epaxos
from epaxos.node.peers import host_check
from epaxos.objects.machine import ObjectMachine
from epaxos.sqlite.caller import LOOK_S
from tests.support.cluster import History, running, until

pytestmark = pytest.mark.trio


class Powers(History):
    def apply(self, command):
        return super().apply(b"%r" % 0.5 ** len(command))


class Ranking(epaxos.Replicated):
    @epaxos.writes
    def rank(self, age):
        self.score = 0.5**age


@pytest.fixture
def another_libm_at_ir(monkeypatch):
    real, numbers = host_check.checksum, iter([1, 1, 2])
    monkeypatch.setattr(
        host_check, "checksum", lambda trait: next(numbers) if trait is host_check.Trait.LIBM else real(trait)
    )


@pytest.mark.parametrize("machine", [Powers, partial(ObjectMachine, Ranking)])
async def test_hosts_differ_is_logged_once_and_is_no_defect(autojump_clock, make_config, another_libm_at_ir, machine):
    async with running(make_config(3), machine) as cluster:
        await until(lambda: len(cluster.events("IR", "hosts_differ")) == 2)
        await until(lambda: cluster.events("CA", "hosts_differ"))
        cluster.replicas["CA"].dispatcher.driver.host_check.look()
        (event,) = cluster.events("CA", "hosts_differ")
        assert event["text"].startswith("the host of IR differs from this one in `**` and `math`")
        assert not cluster.replicas["CA"].status()["code_defects"]


async def test_sqlite_warns_of_libm_once_a_write_uses_it(autojump_clock, make_config, another_libm_at_ir):
    async with running(make_config(3), epaxos.SqliteMachine) as cluster:
        db = epaxos.sql(cluster.replicas["CA"])
        await db.execute("CREATE TABLE t AS SELECT sqrt(2) AS x")
        await db.query("SELECT exp(x) FROM t")
        await trio.sleep(3 * LOOK_S)
        assert not any(each.status()["code_defects"] for each in cluster.replicas.values())
        await db.execute("UPDATE t SET x = EXP(x)")
        await until(lambda: all(each.status()["code_defects"] for each in cluster.replicas.values()))
        assert "`math`" in cluster.events("IR", "code_differs")[0]["text"]


async def test_a_divergence_names_the_hosts_first(autojump_clock, make_config, another_libm_at_ir):
    async with running(make_config(3)) as cluster:
        cluster.machines["IR"].commands.append(b"what a library has computed")
        await cluster.replicas["CA"].propose(b"x")
        await until(lambda: cluster.failures)
        assert str(cluster.failures["IR"]).startswith("the host of CA differs from this one in `**`")
        await until(lambda: cluster.events("CA", "states_differ"))
        assert cluster.events("CA", "states_differ")[0]["text"].startswith("the host of IR differs")
        assert not cluster.events("CA", "code_differs")


async def test_a_replica_stops_for_a_function_that_only_its_sqlite_lacks(autojump_clock, make_config):
    class Richer(epaxos.SqliteMachine):
        capabilities = epaxos.SqliteMachine.capabilities + b" function:rare"

    classes = iter([Richer, Richer, epaxos.SqliteMachine])
    async with running(make_config(3), lambda: next(classes)()) as cluster:
        for name in ("CA", "VA"):
            cluster.machines[name]._file.db.create_function("rare", 0, lambda: 1)
        await until(lambda: cluster.events("IR", "code_differs"))
        await epaxos.sql(cluster.replicas["CA"]).execute("CREATE TABLE t (x)")
        for name, function in ("IR", "rare"), ("CA", "wrong"):
            with pytest.raises(epaxos.Refused, match="no such function"):
                await epaxos.sql(cluster.replicas[name]).execute(f"INSERT INTO t VALUES ({function}())")
        assert not cluster.failures
        await epaxos.sql(cluster.replicas["CA"]).execute("INSERT INTO t VALUES (RARE())")
        await until(lambda: cluster.failures)
        assert list(cluster.failures) == ["IR"] and "this build of SQLite lacks" in str(cluster.failures["IR"])
