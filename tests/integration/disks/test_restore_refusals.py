"""A restore refuses a file that it cannot understand and a directory that it cannot fill, and leaves no data."""

import hashlib
import struct
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos.node.backup import restore
from epaxos.node.backup.file import END, FORMAT, MAGIC, RETAINED_FORMAT
from epaxos.node.config import Config
from epaxos.storage.identity import NEWEST_VERSION
from tests.support.backups import back_up, back_up_the_log, configure, opened

__all__ = ["configure"]
pytestmark = pytest.mark.trio

VERSION = b'"cluster_version": %d'


def refused(config: Config, words: str) -> None:
    with pytest.raises(epaxos.StorageError, match=words):
        epaxos.restore("backup", config, "CA", data="new")
    assert list(Path("new").iterdir()) == []


async def test_a_file_with_a_right_checksum_is_not_trusted_beyond_that(configure: Callable[[int], Config]) -> None:
    await back_up(config := configure(1))
    body = (await trio.Path("backup").read_bytes()).rpartition(END)[0]
    for words, wrong in {
        "has format": body.replace(MAGIC + bytes([FORMAT]), MAGIC + bytes([RETAINED_FORMAT + 1])),
        "needs release": body.replace(VERSION % NEWEST_VERSION, VERSION % (NEWEST_VERSION + 1)),
        "no valid manifest": body.replace(b'"cluster_version"', b'"cluster_version '),
        "passes its end": body + struct.pack("<BI", 0, 1),
    }.items():
        assert wrong != body
        await trio.Path("backup").write_bytes(wrong + END + hashlib.sha256(wrong + END).digest())
        refused(config, words)


async def test_a_directory_without_room_or_in_use_is_refused(configure: Callable[[int], Config], monkeypatch) -> None:
    monkeypatch.setattr("epaxos.engine.snapshot.comparisons.SMALL_BYTES", -1)  # no snapshot in a quiet second
    config = configure(1)
    async with opened(config, "CA", "old") as replica:
        for _ in range(12):
            await replica.propose(bytes(800_000))
        back_up_the_log(replica)
        await replica.backup("backup")
        with pytest.raises(epaxos.StorageError, match="overwrites nothing"):
            epaxos.restore("backup", config, "CA", data="old/CA")
    refused(replace(config, limits=replace(config.limits, map_bytes=16 << 20)), "needs 20 MB")
    with restore._locked(Path("new")):
        refused(config, "another restore")


async def test_directories_of_clusters_with_other_names_are_not_recovered_together(
    configure: Callable[[int], Config],
) -> None:
    config = configure(1)
    for name in ("one", "other"):
        async with opened(replace(config, cluster=name), "CA", name) as replica:
            await replica.propose(name.encode())
    with pytest.raises(epaxos.ConfigError, match="belong to different clusters: leave"):
        epaxos.recover(["one/CA", "other/CA"], "backup")
    with pytest.raises(epaxos.ConfigError, match="one/CA is named twice"):
        epaxos.recover(["one/CA", "other/../one/CA"], "backup")
