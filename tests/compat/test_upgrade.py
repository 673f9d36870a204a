"""Replicas of a released version are replaced one by one, and back, while clients write and read."""

from __future__ import annotations

import os
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product, takewhile
from pathlib import Path
from random import Random
from typing import Any

import hiredis
import pytest
import trio

import epaxos
from epaxos.bench.harness.cluster import ClusterError, ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.load.resp import ConnectionLost, ErrorReply, pack
from epaxos.cli import health
from epaxos.config import Config
from epaxos.kv.keyspace.store import Content
from epaxos.kv.machine import Kv
from epaxos.kv.saved import load_records
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.terminal.console import Console
from tests.compat.program import COMPACTING, TypesUsers, say_all
from tests.compat.releases import RELEASES, ROOT, Release
from tests.conftest import WITHIN_S
from tests.e2e.crowd import Crowd

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

NAMES = ("CA", "VA", "IR")
ANSWERS = 100
"""Commands that are answered in each state of the cluster."""
LATER = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.compat.later")
"""The command line of a release with a new operation."""
SINCE = {"SHOUT hello": NEWEST_VERSION, "SET lease CA EX 1000": 2, "EXPIRE lease 1000": 2}
"""Commands, and the cluster versions that they need."""
EARLIER = [each for each in RELEASES if each.schema < NEWEST_VERSION]
"""The releases whose upgrade raises the cluster version."""
UNNAMED = list(takewhile(lambda each: each.version != "0.5.0", RELEASES))
"""The releases whose status names no release."""
MIXED = [*((each, "epaxos") for each in RELEASES[1:]), *((each, "raft") for each in EARLIER[1:])]
"""The release and the protocol of each mixed cluster."""


@pytest.fixture(params=EARLIER, ids=lambda release: release.version)
def release(request: pytest.FixtureRequest) -> Release:
    """Each release of an earlier schema."""
    return request.param


@pytest.fixture
def released(release: Release) -> tuple[str, ...]:
    """The command line `epaxos` of a release."""
    if not release.in_history:
        pytest.skip(f"the history here does not reach back to {release.version}: `git fetch --unshallow` gets it")
    if release.version == "0.1.0" and not hasattr(os, "pidfd_open"):
        pytest.skip("replicas of 0.1.0 cannot end with their parent where Python has no pidfd_open")
    return ("env", f"PYTHONPATH={release.source}", sys.executable, "-P", "-m", "epaxos")


def serves(_: str, status: dict[str, Any]) -> bool:
    """True if a replica has committed commands of clients of its own."""
    return sum(status["commands"].values()) >= ANSWERS // 10


async def finish_upgrade(cluster: LocalCluster) -> tuple[int, str]:
    """The exit code and the output of `epaxos finish-upgrade`."""
    words = [*LATER, "finish-upgrade", "--config", str(cluster.spec.directory / "cluster.toml")]
    done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False)
    return done.returncode, (done.stdout + done.stderr).decode().strip()


async def serves_without(cluster: LocalCluster, name: str, *, within_s: float) -> bool:
    """The answer of this release's `epaxos health --without`."""
    config = Config.load(cluster.spec.directory / "cluster.toml")
    return not await health.show_without(config, Console(True), [name], within_s=within_s)


async def versions(cluster: LocalCluster) -> set[int]:
    """The cluster versions that the replicas report."""
    return {(await cluster.status(name))["cluster_version"] for name in NAMES}


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("release", RELEASES, ids=lambda each: each.version)
async def test_replicas_are_upgraded_one_by_one_under_load(
    release: Release, released: tuple[str, ...], protocol: str, tmp_path: Path
) -> None:
    """What the clients saw is linearizable, so no acknowledged write was lost, whichever versions served it.

    The replicas also go back to the last release, and to any other of today's schema.
    """
    spec = ClusterSpec(names=NAMES, directory=tmp_path, protocol=protocol, program=released)
    goes_back = release == RELEASES[-1] or release not in EARLIER
    programs = [ClusterSpec.program, released] if goes_back else [ClusterSpec.program]
    with trio.fail_after(len(programs) * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            crowd = Crowd(cluster)
            async with trio.open_nursery() as nursery:
                for near in (*NAMES, *NAMES):
                    nursery.start_soon(crowd.client, near)
                await crowd.answered(ANSWERS)
                for program, name in product(programs, NAMES):
                    cluster.spec = replace(spec, program=program)
                    assert await serves_without(cluster, name, within_s=WITHIN_S)
                    await cluster.kill(name)
                    await crowd.answered(ANSWERS)
                    assert not await serves_without(cluster, NAMES[NAMES.index(name) - 1], within_s=0)
                    await cluster.launch(name)
                    nursery.start_soon(crowd.client, name)
                    await cluster.wait_until(name, serves, within_s=WITHIN_S, what="serve clients")
                    await crowd.answered(ANSWERS)
                nursery.cancel_scope.cancel()
            await crowd.survey()
    judgement = crowd.history.judge()
    assert judgement.sound, crowd.history.explain(judgement)
    assert not judgement.undecided


@pytest.mark.parametrize("release", RELEASES[-1:], ids=lambda each: each.version)
async def test_the_last_release_opens_what_this_one_wrote(released: tuple[str, ...], tmp_path: Path) -> None:
    """All replicas are killed, so the newest writes are only in the write-ahead logs."""
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=released, limits={"checkpoint_bytes": 1 << 16})
    written: dict[str, bytes] = {}
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            for program in (ClusterSpec.program, released, None):
                await cluster.wait_ready(within_s=WITHIN_S)
                for name in NAMES:
                    assert await cluster.ask(name, "MGET", "none", *written) == [None, *written.values()]
                if program is None:
                    break
                for size_bytes in (10, 40_000, 40_000, 40_000, 10, 5_000):
                    value = os.urandom(size_bytes // 2).hex()
                    await cluster.ask("CA", "SET", key := f"key {len(written)}", value)
                    written[key] = value.encode()
                for name in NAMES:
                    await cluster.kill(name)
                cluster.spec = replace(spec, program=program)
                for name in NAMES:
                    await cluster.launch(name)


@pytest.mark.parametrize("release", RELEASES[-1:], ids=lambda each: each.version)
async def test_a_mixed_cluster_keeps_the_order_of_pipelines(released: tuple[str, ...], tmp_path: Path) -> None:
    """Pipelines with a hot key form mixed batches at two replicas, and are divided at the third."""
    limits = {"request_timeout_ms": int(WITHIN_S * 1000)}
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=released, limits=limits)
    counts: dict[str, list[int]] = defaultdict(list)

    async def client(number: int) -> None:
        rng, reader, last = Random(number), hiredis.Reader(), defaultdict[str, int](int)
        keys = ["hot" if rng.random() < 0.05 else f"{number}:{rng.randrange(200)}" for _ in range(1_500)]
        async with await cluster.connect(NAMES[number % len(NAMES)]) as stream:
            for at, key in enumerate(keys):
                if at % 150 == 0:  # the next 150 leave while up to as many are unanswered
                    await stream.send_all(b"".join(pack("INCR", each) for each in keys[at + 150 * bool(at) : at + 300]))
                while (count := reader.gets()) is False:
                    reader.feed(await stream.receive_some() or b"-closed\r\n")
                assert isinstance(count, int) and count > last[key], f"{key}: {count} after {last[key]}"
                last[key] = count
                counts[key].append(count)

    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            cluster.spec = replace(spec, program=ClusterSpec.program)
            for name in NAMES[:2]:
                await cluster.kill(name)
                await cluster.launch(name)
                await cluster.wait_ready(within_s=WITHIN_S)
            async with trio.open_nursery() as nursery:
                for number in range(9):
                    nursery.start_soon(client, number)
            assert all(sorted(each) == list(range(1, len(each) + 1)) for each in counts.values())
            for name in NAMES:
                assert await cluster.ask(name, "MGET", *counts) == [b"%d" % len(each) for each in counts.values()]


@pytest.mark.parametrize(("release", "protocol"), MIXED, ids=lambda each: getattr(each, "version", each))
async def test_a_mixed_cluster_has_one_state(
    release: Release, released: tuple[str, ...], protocol: str, tmp_path: Path
) -> None:
    """Each release coordinates the commands whose results a later version changes, and fetches the other's snapshot."""
    limits = {**COMPACTING, "away_bytes": 0, "request_timeout_ms": int(WITHIN_S * 1000)}
    spec = ClusterSpec(names=NAMES, directory=tmp_path, protocol=protocol, program=released, limits=limits)
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            users = TypesUsers(Config.of(tmp_path / "cluster.toml"))

            async def last_checkpoint(*names: str) -> int:
                return max([(await cluster.status(name))["checkpoints"]["executed"] for name in names])

            async def checkpoint(*names: str) -> None:
                """Have these replicas take a snapshot. They compare its hash."""
                before = await last_checkpoint(*names)
                for name in names:
                    while (await cluster.status(name))["checkpoints"]["kept"] <= before:
                        await cluster.ask(name, "SETNX", "first:n", "x" * COMPACTING["checkpoint_bytes"])

            async def compare(prefix: str, first: int) -> None:
                await cluster.wait_ready(within_s=WITHIN_S)
                assert "REJECTED" not in str(await say_all(users, users.later_lines(prefix), first))
                await checkpoint(*NAMES)
                assert await users.everything(0) == await users.everything(1) == await users.everything(2)

            def has_fetched(name: str, _: dict[str, Any]) -> bool:
                return "serving" in (tmp_path / f"{name}.log").read_text().partition("state_fetched")[2]

            async def restart(name: str, program: Sequence[str], *, fetching: bool = False) -> None:
                await cluster.kill(name)
                others = [other for other in NAMES if other != name]
                for _ in range(4 * fetching):
                    await checkpoint(*others)
                cluster.spec = replace(spec, program=program)
                await cluster.launch(name)
                if fetching:
                    await cluster.wait_until(name, has_fetched, within_s=WITHIN_S, what="fetch a snapshot")
                    last = await last_checkpoint(*others)  # the first snapshot may be an older one
                    await cluster.wait_until(
                        name, lambda _, its: its["checkpoints"]["executed"] >= last, within_s=WITHIN_S, what="catch up"
                    )

            await compare("first:", 0)
            await restart("CA", ClusterSpec.program, fetching=True)
            await compare("one:", 1)
            await restart("VA", ClusterSpec.program)
            await compare("two:", 0)
            line = [*ClusterSpec.program, "status", "--config", str(tmp_path / "cluster.toml")]
            said = (await trio.run_process(line, capture_stdout=True, capture_stderr=True)).stderr.decode()
            named = "0.4.0 or earlier" if release in UNNAMED else release.version
            assert f"IR runs epaxos {named}," in said and said.count("runs epaxos") == 1
            await restart("IR", released, fetching=True)
            await compare("fetched:", 2)
            await restart("IR", ClusterSpec.program)
            await cluster.wait_ready(within_s=WITHIN_S)
            assert await finish_upgrade(cluster) == (0, f"cluster version {NEWEST_VERSION}")
            await compare("finished:", 0)
            cluster.check()


async def test_replicas_go_back_under_load_until_the_upgrade_is_finished(
    release: Release, released: tuple[str, ...], tmp_path: Path
) -> None:
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=released)
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            crowd = Crowd(cluster, pause_s=0.1)  # most of the time goes into starting processes

            async def restart(name: str, program: Sequence[str]) -> None:
                await cluster.stop(name)
                cluster.spec = replace(spec, program=program)
                await cluster.launch(name)
                nursery.start_soon(crowd.client, name)
                await cluster.wait_until(name, serves, within_s=WITHIN_S, what="serve clients")
                await cluster.wait_ready(within_s=WITHIN_S)

            def refuses(name: str, _: dict[str, Any]) -> bool:
                reason = f"CA had agreed to cluster version {NEWEST_VERSION}, which its release does not know"
                return reason in (tmp_path / f"{name}.log").read_text()

            async with trio.open_nursery() as nursery:
                for near in (*NAMES, *NAMES):
                    nursery.start_soon(crowd.client, near)
                await crowd.answered(ANSWERS)
                assert release.schema == 1 or "no replica runs it" in (await finish_upgrade(cluster))[1]
                await restart("CA", LATER)
                await restart("VA", LATER)
                for newer, since in (each for each in SINCE.items() if each[1] > release.schema):
                    with pytest.raises(
                        ErrorReply, match=f"^REJECTED too_new: it needs cluster version {since}: run `epaxos finish-"
                    ):
                        await cluster.ask("CA", *newer.split())
                assert await finish_upgrade(cluster) == (
                    1,
                    f"epaxos: ERR not every replica has shown that it knows cluster version {NEWEST_VERSION}: "
                    "upgrade IR first",
                )
                await restart("IR", LATER)
                assert await versions(cluster) == {release.schema}
                await restart("CA", released)
                await cluster.stop("CA")
                shutil.copytree(tmp_path / "CA", tmp_path / "copy")
                await restart("CA", LATER)
                assert await finish_upgrade(cluster) == (0, f"cluster version {NEWEST_VERSION}")
                assert await versions(cluster) == {NEWEST_VERSION}
                assert [await cluster.ask(name, "SHOUT", "hello") for name in NAMES] == [b"!", b"!!", b"!!!"]
                assert await cluster.ask("CA", "SET", "lease", "CA", "EX", "1000") == b"OK"
                assert 0 < int(await cluster.ask("IR", "TTL", "lease")) <= 1000
                await crowd.answered(ANSWERS)
                await cluster.stop("CA")
                cluster.spec = replace(spec, program=released)
                await cluster.launch("CA")
                refusal = f"written with schema {NEWEST_VERSION}, and this release reads up to {release.schema}"
                with pytest.raises(ClusterError, match=refusal):
                    await cluster.wait_until("CA", serves, within_s=WITHIN_S, what="serve clients")
                await cluster.stop("CA")
                (tmp_path / "CA").rename(tmp_path / "latest")
                (tmp_path / "copy").rename(tmp_path / "CA")
                await cluster.launch("CA")
                if release.schema == 1:
                    for name in ("CA", "VA"):
                        await cluster.wait_until(name, refuses, within_s=WITHIN_S, what="say why CA is refused")
                else:  # it has the rollback check
                    with pytest.raises(ClusterError, match="the data is an older copy"):
                        await cluster.wait_until("CA", serves, within_s=WITHIN_S, what="serve clients")
                await cluster.stop("CA")
                shutil.rmtree(tmp_path / "CA")
                (tmp_path / "latest").rename(tmp_path / "CA")
                await restart("CA", LATER)
                assert await cluster.ask("CA", "SHOUT", "hello") == b"!!!!"
                nursery.cancel_scope.cancel()
            await crowd.survey()
    judgement = crowd.history.judge()
    assert judgement.sound, crowd.history.explain(judgement)
    assert not judgement.undecided


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("release", [each for each in RELEASES if each.version == "0.11.0"], ids=["0.11.0"])
async def test_keys_get_their_times_only_when_the_upgrade_is_finished(
    released: tuple[str, ...], protocol: str, tmp_path: Path
) -> None:
    """Sites renew shared TTLs throughout. The replicas, a backup and a recovery must give each key the same end."""
    spec = ClusterSpec(names=NAMES, directory=tmp_path, protocol=protocol, program=released, limits=COMPACTING)
    keys, renewals = [f"k{at}" for at in range(10)], Counter[str]()

    async def renew(name: str) -> None:
        rng = Random(name)
        while True:
            key, ttl_s = rng.choice(keys), str(rng.randrange(1_000, 2_000))
            with suppress(ErrorReply, ConnectionLost, OSError):  # its replica may be down
                await cluster.ask(name, *rng.choice((("SET", key, name, "EX", ttl_s), ("EXPIRE", key, ttl_s))))
                renewals[name] += 1
            await trio.sleep(0.005)

    async def renewed() -> None:
        renewals.clear()
        await cluster.wait_ready(within_s=WITHIN_S)
        for name in NAMES:
            await cluster.wait_until(name, lambda name, _: renewals[name] > 30, within_s=WITHIN_S, what="renew")

    def loaded(file: str) -> Content:
        epaxos.load_state(tmp_path / file, machine := Kv())
        return load_records(machine.save())

    with trio.fail_after(3 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(renew, name)
                await renewed()
                new = ClusterSpec.program
                for name, program in (*product(NAMES, [new]), ("CA", released), ("CA", new)):
                    await cluster.stop(name)
                    cluster.spec = replace(spec, program=program)
                    await cluster.launch(name)
                    await renewed()
                await cluster.administer("backup", str(tmp_path / "unfinished"))
                await cluster.administer("finish-upgrade")
                await renewed()
                nursery.cancel_scope.cancel()
            for name in NAMES:  # a cancelled renewal may still be under way
                await cluster.ask(name, "MSET", *(word for key in keys for word in (key, name)))
            for at, key in enumerate(keys):
                await cluster.ask(NAMES[at % len(NAMES)], "EXPIRE", key, "1000")
            ends = [{key.encode(): await cluster.ask(name, "PEXPIRETIME", key) for key in keys} for name in NAMES]
            await cluster.administer("backup", str(tmp_path / "backup"))
            cluster.check()
    epaxos.recover([tmp_path / "CA", tmp_path / "IR"], tmp_path / "recovered")
    assert not loaded("unfinished").times
    assert loaded("backup").times == loaded("recovered").times == {key: ms - 1_000_000 for key, ms in ends[0].items()}
    assert [*ends, loaded("backup").expires, loaded("recovered").expires] == 5 * ends[:1]


async def test_a_cluster_with_a_dead_member_is_upgraded_and_gets_a_new_one(
    released: tuple[str, ...], tmp_path: Path
) -> None:
    """Its directories can be recovered as they are, and it can be backed up before the upgrade is finished."""
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=released)

    def is_ready(_: str, status: dict[str, Any]) -> bool:
        return bool(status["ready"])

    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            crowd = Crowd(cluster)
            async with trio.open_nursery() as nursery:
                for near in NAMES:
                    nursery.start_soon(crowd.client, near)
                await crowd.answered(ANSWERS)
                await cluster.ask("IR", "SET", "last", "words")
                await cluster.kill("IR")
                await cluster.stop("CA")
                assert epaxos.recover([tmp_path / "CA", tmp_path / "IR"], tmp_path / "recovered")["quorum"]
                shutil.rmtree(tmp_path / "IR")
                cluster.spec = replace(spec, program=ClusterSpec.program)
                for name in ("CA", "VA"):
                    await cluster.stop(name)
                    await cluster.launch(name)
                    await cluster.wait_until(name, is_ready, within_s=WITHIN_S, what="serve")
                    await crowd.answered(ANSWERS)
                nursery.cancel_scope.cancel()
            await cluster.administer("backup", str(tmp_path / "backup"))
            with pytest.raises(ClusterError, match="add --without NAME"):
                await cluster.administer("finish-upgrade")
            await cluster.administer("finish-upgrade", "--without", "IR")
            await cluster.launch("IR")
            await cluster.administer("members", "replace", "IR")
            await cluster.kill("CA")
            await crowd.survey()
            assert await cluster.ask("IR", "GET", "last") == b"words"
    for file in ("recovered", "backup"):
        epaxos.load_state(tmp_path / file, machine := Kv())
        assert machine.get(b"last") == b"words"
    judgement = crowd.history.judge()
    assert judgement.sound, crowd.history.explain(judgement)


@pytest.mark.parametrize("release", [each for each in RELEASES if each.version == "0.2.0"], ids=["0.2.0"])
async def test_a_dry_run_changes_nothing_in_a_cluster_that_knows_none(
    released: tuple[str, ...], tmp_path: Path
) -> None:
    """One upgraded replica suffices for the preflight check, although its peers report less."""
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=released)
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            cluster.spec = replace(spec, program=ClusterSpec.program)
            with pytest.raises(ClusterError, match="runs a release without --dry-run"):
                await cluster.administer("protocol", "raft", "--dry-run")
            await cluster.stop("IR")
            await cluster.launch("IR")
            await cluster.wait_ready(within_s=WITHIN_S)
            await cluster.administer("protocol", "raft", "--dry-run")
            assert (await cluster.status("CA"))["epoch"] == 0
            await cluster.administer("members", "remove", "VA")
            assert (await cluster.status("IR"))["epoch"] == 1
