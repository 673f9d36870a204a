"""Late commands, corrected clocks and an unknown time, under whole replicas in virtual time."""

from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.kv.machine import Kv
from epaxos.kv.saved import load_records
from epaxos.node.config import Config
from epaxos.node.config.cluster import LeaderConfig
from epaxos.packing import pack_commands
from epaxos.testing.virtual.cluster import BEGAN_US
from tests.support.backups import without_threads
from tests.support.cases import slow_except
from tests.support.cluster import DELAY_US, quiet, running
from tests.support.kv import command
from tests.support.members import join

pytestmark = pytest.mark.trio

PROTOCOLS = pytest.mark.parametrize("protocol", ["epaxos", "raft"])
NIL = b"$-1\r\n"
HOUR_US = 3_600 * 10**6


@pytest.fixture
def configure(cluster_text):
    """Returns a configuration in which the first replica leads."""
    leader = LeaderConfig(preferred="CA")
    return lambda protocol, n=3: replace(Config.parse(cluster_text(n)), protocol=protocol, leader=leader)


async def ask(cluster, name, text, *, stale=False):
    replica = cluster.replicas[name]
    packed = pack_commands(replica.config.secret, [command(text)])
    try:
        return await replica.dispatcher.ask_packed(packed, stale=stale)
    except epaxos.Rejected as error:
        return error.reason


async def number(cluster, name, text, **options):
    return int((await ask(cluster, name, text, **options))[1:])


async def strand(cluster, name, text):
    """Have a site propose a command that reaches no peer until the network heals."""
    for other in set(cluster.config.names) - {name}:
        for wire in cluster.network.wires(name, other):
            wire.stall()
    with trio.move_on_after(1):
        pytest.fail(f"the cut-off site answered {await ask(cluster, name, text)!r}")


def ends(*machines):
    """Return the different expiry times of `k` in these stores."""
    return {load_records(each.save()).expires.get(b"k") for each in machines}


@PROTOCOLS
async def test_a_late_renewal_does_not_shorten_a_lock_at_any_replica_or_in_a_backup(
    autojump_clock, configure, protocol, tmp_path
):
    async with running(configure(protocol), Kv) as cluster:
        await ask(cluster, "CA", "set k v ex 60")
        join(cluster, "OR")
        await strand(cluster, "IR", "expire k 61")
        await trio.sleep(1.5)
        await ask(cluster, "VA", "expire k 60")
        renewed_ms = await number(cluster, "VA", "pexpiretime k")
        cluster.network.heal()
        await trio.sleep(10)
        with without_threads():
            await cluster.replicas["CA"].backup(tmp_path / "backup")
        epaxos.load_state(tmp_path / "backup", restored := Kv())
        await cluster.stop("VA")
        await cluster.start("VA")
        await trio.sleep(3)
        assert ends(*cluster.machines.values(), restored) == {renewed_ms + 1_000}


async def test_a_lock_that_is_granted_late_lasts_for_its_ttl_from_its_sending(autojump_clock, configure):
    """A client of Redis can rely on no more, since a reply may be late there too."""
    async with running(configure("epaxos"), Kv) as cluster:
        await ask(cluster, "IR", "set other v ex 60")
        sent_ms = cluster.replicas["IR"].dispatcher.cluster_time_ms()
        await strand(cluster, "IR", "set k v nx px 5000")
        cluster.network.heal()
        await trio.sleep(2)
        assert await ask(cluster, "VA", "set k w nx px 5000") == NIL
        assert await number(cluster, "VA", "pexpiretime k") >= sent_ms + 5_000


@pytest.mark.parametrize("protocols", [("epaxos", "raft"), ("raft", "epaxos")])
async def test_the_time_of_a_key_outlasts_a_switch_of_protocol(autojump_clock, configure, protocols):
    async with running(configure(protocols[0]), Kv) as cluster:
        await ask(cluster, "CA", "set k v ex 60")
        end_ms = await number(cluster, "CA", "pexpiretime k")
        await cluster.replicas["CA"].switch_protocol(protocols[1])
        # After the sleep, all clocks show half a second before the key's time. That is too little for `SET_BACK`.
        cluster.set_clocks((end_ms - 63_500) * 1_000 - int(trio.current_time() * 1e6))
        await trio.sleep(3)
        assert await ask(cluster, "VA", "expire k 60") == b":1\r\n"
        await trio.sleep(1)
        assert ends(*cluster.machines.values()) == {end_ms}


@PROTOCOLS
async def test_ttls_count_from_now_again_after_all_clocks_were_an_hour_ahead(
    autojump_clock, configure, protocol, tmp_path
):
    async with running(configure(protocol), Kv) as cluster:
        cluster.set_clocks(BEGAN_US + HOUR_US)
        await trio.sleep(3)
        await ask(cluster, "CA", "set k v ex 60")
        cluster.set_clocks(BEGAN_US)
        await trio.sleep(3)
        assert await number(cluster, "VA", "ttl k") == await number(cluster, "VA", "ttl k", stale=True) > 3_600
        await ask(cluster, "VA", "expire k 60")
        await trio.sleep(1)
        with without_threads():
            await cluster.replicas["CA"].backup(tmp_path / "backup")
        epaxos.load_state(tmp_path / "backup", restored := Kv())
        (end_ms,) = ends(*cluster.machines.values(), restored)
        assert 55 < (end_ms * 1_000 - BEGAN_US) / 1e6 - trio.current_time() < 60


async def an_hour_later(cluster, *names):
    await cluster.stop()
    cluster.set_clocks(BEGAN_US + HOUR_US)
    await cluster.start(*names)


@PROTOCOLS
@pytest.mark.parametrize("has_missed_it", [False, True])
@pytest.mark.parametrize(
    ("text", "reply"), [("llen k", b":0\r\n"), ("rpush k new", b":1\r\n"), ("keys *", b"*0\r\n")], ids=repr
)
async def test_no_command_finds_an_expired_key_during_a_start(
    autojump_clock, configure, protocol, has_missed_it, text, reply
):
    async with running(configure(protocol), Kv) as cluster:
        if has_missed_it:
            await cluster.stop("IR")
        await ask(cluster, "CA", "rpush k old")
        await ask(cluster, "CA", "expire k 60")
        await trio.sleep(1)
        await an_hour_later(cluster, "IR")

        async def start_the_others():
            await trio.sleep(0.2)
            await cluster.start("CA", "VA")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_the_others)
            assert await ask(cluster, "IR", text) == reply


@pytest.mark.parametrize("has_missed_it", slow_except([False, True], True))
async def test_a_follower_that_reaches_only_its_leader_serves_plain_commands_but_no_expired_key(
    autojump_clock, configure, monkeypatch, has_missed_it
):
    """It never learns the cluster time. No replica removes the key by itself, so only the follower's care hides it."""
    monkeypatch.setattr("epaxos.kv.machine.PyKv.removal", lambda *_: None)
    async with running(configure("raft", 5), Kv) as cluster:
        leader, *others, far = cluster.config.names
        await quiet(cluster)
        await ask(cluster, leader, "set alive v ex 7200")
        if has_missed_it:
            await cluster.stop(far)
        await ask(cluster, leader, "set token v ex 60")
        await trio.sleep(1)
        for other in others:
            cluster.network.cut(far, other)
        await an_hour_later(cluster, leader, *others)
        await trio.sleep(5)
        await cluster.start(far)
        assert [await ask(cluster, far, "get token") for _ in range(2)] == ["deadline"] * 2
        assert [await ask(cluster, far, text) for text in ("set k v", "get alive")] == [b"+OK\r\n", b"$1\r\nv\r\n"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, cluster, leader, "get token")  # this read removes the key
            assert await ask(cluster, far, "get token") == NIL


async def test_a_leaseholder_without_the_time_reads_no_expired_key(autojump_clock, configure, monkeypatch):
    """It has restarted, reaches only its leader, and has got its lease back."""
    monkeypatch.setattr("epaxos.kv.machine.PyKv.removal", lambda *_: None)
    async with running(configure("raft", 5), Kv) as cluster:
        leader, *others, far = cluster.config.names
        await quiet(cluster)
        await cluster.stop(far)
        for other in others:
            cluster.network.cut(far, other)
        await cluster.start(far)
        await ask(cluster, leader, "set token v ex 8")
        await cluster.replicas[leader].local_reads([b""], at=far)
        await trio.sleep(3)
        asked_s = trio.current_time()
        assert await ask(cluster, far, "get token") == b"$1\r\nv\r\n"
        assert trio.current_time() - asked_s < DELAY_US / 1e6, "the read was local"
        await trio.sleep(6)
        assert await ask(cluster, far, "get token") == "deadline"
