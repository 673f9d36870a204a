"""The log has a second try only if the state has needed it. So no restore changes that state in silence."""

import re

import pytest

import epaxos
from epaxos.engine.batching.memory.gauge import FreeMemory
from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.submission import Clock
from epaxos.kv.machine import PyKv
from epaxos.node.backup import playback
from epaxos.node.backup.file import open_backup, quiet
from epaxos.node.backup.recover import Recovery
from epaxos.node.backup.survivors import Survivor
from epaxos.testing.byhand import ByHand
from tests.support.backups import without_threads
from tests.support.kv import command
from tests.support.kv_allowed import MIB
from tests.support.kv_scripts import evaluated
from tests.support.redis_link import linked_store

pytestmark = pytest.mark.trio

COUNT = "if redis.call('GET', KEYS[1]) == ARGV[1] then string.rep('x', 2e7) end return redis.call('INCR', KEYS[2])"
"""It needs a second try if its first key has the value of its argument."""
SCRIPT = "EVAL", COUNT, 2, "mode", "count", "wrong"
SCENES = {
    "a second try becomes needless": [[("SET", "mode", "wrong")], [SCRIPT]],
    "a second try becomes necessary": [[("SET", "mode", "wrong")], [(*SCRIPT[:-1], "first")]],
    "through another key": [
        [("SET", "source", "wrong")],
        [("COPY", "source", "mode", "REPLACE")],
        [(*SCRIPT[:-1], "first")],
    ],
    "through the whole state": [[("EVAL", "redis.call('SET', 'mode', 'wrong')", 0)], [(*SCRIPT[:-1], "first")]],
    "a first try is skipped": [[("EVAL", "string.rep('x', 2e7) return 'wrong'", 1, "count"), ("INCR", "count")]],
}
"""The pipelines of each scene. The first command is to be skipped, and one of the others raises `count`."""


async def backed_up(cluster, path):
    """Take a backup, and return its batches that have the word `wrong`."""
    with without_threads():
        await cluster.replicas["CA"].backup(path / "backup")
    with open_backup(path / "backup", quiet) as backup:
        return [batch for _, batch in backup.batches() if b"wrong" in batch.data]


def restored_as_advised(cluster, path, *skipped):
    """Return the state after a skip that is refused at first."""

    def restore(*more):
        skip = ".".join(map(str, skipped)), *more
        epaxos.restore(path / "backup", cluster.config, "CA", data=path / "new", skip=skip, force=True)

    with pytest.raises(epaxos.ConfigError, match=r"twice or not at all.*acknowledged") as refusal:
        restore()
    restore(*re.findall(r"--skip ([\d.]+\d)", str(refusal.value)))
    epaxos.load_state(path / "new", machine := PyKv())
    return machine


@pytest.mark.parametrize("scene", SCENES)
async def test_skip_is_refused_until_it_names_the_scripts_that_depend_on_it(autojump_clock, tmp_path, scene):
    async with linked_store() as (cluster, link):
        kv = await link("CA")
        await kv("EVAL", "redis.call('SET', KEYS[1], 'first')", 1, "mode")
        for commands in SCENES[scene]:
            await kv.pipeline(*commands)
        if "whole" not in scene:
            await kv("EVAL", COUNT, 2, "elsewhere", "apart", "never")
        assert await kv("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, "count") == b"1"
        wrong, *_ = await backed_up(cluster, tmp_path)
    restored = restored_as_advised(cluster, tmp_path, *wrong.name, 0)
    had_second_try = "needless" in scene or "first try" in scene
    assert restored.get(b"count") == (b"1" if had_second_try else None)
    assert restored.get(b"mode") == b"first"
    assert restored.get(b"apart") == (None if "whole" in scene else b"1")


async def test_a_skip_among_the_postponed_calls_of_a_fifo_session_is_refused(autojump_clock, tmp_path):
    """Without a machine, the second tries of the two other calls would pass for copies of executed ones."""
    async with linked_store() as (cluster, link):
        kv = await link("CA")
        call = "EPAXOS", "CALL", await kv("EPAXOS", "SESSION", "OPEN", "FIFO")
        calls = [(*call, number, 0, "INCR", key) for number, key in enumerate(("before", "wrong", "after"), 1)]
        await kv.pipeline(("EVAL", "string.rep('x', 2e7)", 1, "other"), *calls)
        assert await kv(*call, 4, 3, "INCR", "later") == 1
        _, second_try = await backed_up(cluster, tmp_path)
    restored = restored_as_advised(cluster, tmp_path, *second_try.name, 1)
    assert (restored.get(b"wrong"), restored.get(b"later")) == (None, b"1")


def with_scripts(n):
    """Return a cluster in which the scripts of A get first tries."""
    cluster = ByHand(n, batch_age_us=0, lazy_us=0)
    cluster.turn(0, MemoryFull(0, "", 600 * MIB), FreeMemory(300 * MIB))
    cluster.heal()
    cluster.turn(0, *(Clock(peer, 0, 0) for peer in range(1, n)))
    return cluster


def recovered_from_b(cluster):
    recovery = Recovery([Survivor("B", "", 1, cluster.configurations[0], cluster.sites[1].disk)])
    return recovery.backup(cluster="", machine="", secret="", created_us=0, cluster_version=13), recovery.report()


async def test_a_recovery_reports_the_first_try_that_has_lost_its_cause():
    """Only the lost replicas have the write for which the script was postponed."""
    cluster = with_scripts(3)
    cluster.submit(2, command("set mode wrong"))
    cluster.heal(1_000_000, among=(0, 2))
    cluster.drop()
    waiter = cluster.submit(0, evaluated(COUNT, b"mode", b"count", args=(b"wrong",)))
    for _ in range(3):
        cluster.settle()
        cluster.wait(1)
    assert waiter.replies == [b":1\r\n"]
    backup, report = recovered_from_b(cluster)
    playback.apply(backup, machine := PyKv())
    assert (machine.get(b"count"), report["salvaged_scripts"]) == (b"2", 1)


@pytest.mark.parametrize("has_script", [False, True])
async def test_a_recovery_that_guesses_the_place_of_a_script_is_not_complete(has_script):
    cluster = with_scripts(2)
    cluster.submit(0, *[evaluated("return 1", b"k")] * has_script, command("incr count"))
    cluster.pass_on(target=1)
    backup, report = recovered_from_b(cluster)
    assert backup.summary()["commands"]["preaccepted"] == 1 + has_script
    assert (backup.manifest.complete, report["salvaged_scripts"]) == (not has_script, has_script)
