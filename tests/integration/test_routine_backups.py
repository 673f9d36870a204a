"""Backups through pipes, stale ones, and the time of the last one."""

from __future__ import annotations

import errno
import os
import random
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

import epaxos
from epaxos.backup.export import Exports
from epaxos.backup.file import Pipe, verify
from epaxos.testing.operations.world import World
from tests.support.world import failure, in_a_world, result


def piped(data: bytes):
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    return open(reading, "rb")


@pytest.fixture
async def whole(cluster, tmp_path: Path) -> bytes:
    await cluster.replicas["CA"].propose(b"one")
    await cluster.replicas["CA"].backup(tmp_path / "file")
    return (tmp_path / "file").read_bytes()


@pytest.mark.trio
async def test_a_pipe_gets_the_pieces_in_order(autojump_clock, whole: bytes, tmp_path: Path) -> None:
    offsets = random.Random(0).sample(range(0, len(whole), 7), -(-len(whole) // 7))
    with (tmp_path / "out").open("wb") as out:
        pipe = Pipe(out.fileno())
        for at in offsets:
            with pytest.raises(epaxos.StorageError, match="cut short"):
                pipe.finish()
            pipe.write(whole[at : at + 7], at)
        assert pipe.finish() == verify(tmp_path / "file")
    assert (tmp_path / "out").read_bytes() == whole


@pytest.mark.trio
async def test_a_cut_stream_is_never_restored(autojump_clock, cluster, whole: bytes, tmp_path: Path) -> None:
    for wrong in (*(whole[:at] for at in range(len(whole))), whole + whole):
        with piped(wrong) as stream, pytest.raises(epaxos.StorageError, match=r"standard input: .*(cut short|altered)"):
            epaxos.restore(stream, cluster.config, "CA", data=tmp_path / "new")
        assert not os.listdir(tmp_path / "new")
    with piped(whole) as stream:
        assert epaxos.restore(stream, cluster.config, "CA", data=tmp_path / "new")["backup"] == verify(
            tmp_path / "file"
        )


async def backup_times(world: World) -> list[int]:
    return [each.get("backup_at_s") for each in (await world.run("status")).result]


@pytest.mark.parametrize("protocol", ["epaxos", pytest.param("raft", marks=pytest.mark.thorough)])
@in_a_world
async def test_a_stale_backup_comes_from_a_read_replica_or_without_a_quorum(world: World, protocol: str) -> None:
    world.protocol = protocol
    await world.found(3)
    reader = world.new_host()
    reader.file.write_text(world.config(world.hosts, "shop"))
    world.start(reader, "--read-replica")
    await result(world, "set", "k", "v")
    await world.fill_log(world.hosts[0])
    await trio.sleep(5)
    assert "Add --stale" in await failure(world, 1, "backup", "b", "--at", "R4")
    for name in ("R4", "R2"):
        found = await result(world, "backup", "b", "--at", name, "--stale")
        assert found["stale"] and not found["complete"] and 0 < found["age_ms"] <= 3_100 and found["snapshot"]
        assert await result(world, "get", "k", "--from", "b") == "v"

    world.kill(world.hosts[0])
    world.kill(world.hosts[2])
    await trio.sleep(20)
    assert "Add --stale" in await failure(world, 1, "backup", "b")
    process = await world.run("backup", "b", "--stale")
    assert process.result["age_ms"] > 20_000 and "it is stale: it may lack the writes of the last" in process.last_words
    assert (await backup_times(world))[1] <= time.time_ns() // 10**9 - 20

    await world.stop(world.hosts[1])
    world.start(world.hosts[1])
    await trio.sleep(5)
    process = await world.run("backup", "b", "--stale")
    assert process.result["age_ms"] is None and "its last write is from" in process.last_words
    assert (await backup_times(world))[1] == 0
    assert await result(world, "get", "k", "--from", "b") == "v"


@in_a_world
async def test_only_a_complete_backup_sets_the_time(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.found(1)
    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        assert "No space left" in await failure(world, 1, "backup", "b")
    assert await backup_times(world) == [0]
    taken_s = (await result(world, "backup", "b"))["created_us"] // 10**6
    assert await backup_times(world) == [taken_s]
    assert f"\nepaxos_backup_timestamp_seconds {taken_s}" in await result(world, "status", "--prometheus", "--at", "R1")


@in_a_world
async def test_a_replica_of_the_last_release_has_no_stale_backup(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def answer(exports: Exports, *words: str) -> bytes:
        if "DONE" in words or "STALE" in words:
            raise epaxos.Refused(
                "EPAXOS BACKUP takes BEGIN, READ handle or END handle. `epaxos backup FILE` sends them"
            )
        return real(exports, *words)

    real = Exports.answer
    monkeypatch.setattr(Exports, "answer", answer)
    await world.found(1)
    assert "an earlier release, without --stale" in await failure(world, 1, "backup", "b", "--stale")
    assert (await result(world, "backup", "b"))["complete"]
