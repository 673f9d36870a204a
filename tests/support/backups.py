"""Embedded replicas on real directories, and backups of them."""

import io
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.node.config import Config
from epaxos.node.observe.logger import Log
from tests.conftest import WITHIN_S
from tests.support.cluster import History

PATIENT = f"[limits]\nrequest_timeout_ms = {int(WITHIN_S * 1000)}\n"


@pytest.fixture
def configure(cluster_text, tmp_path, monkeypatch):
    """Returns the configuration of `n` replicas. Paths are relative to a new folder."""
    monkeypatch.chdir(tmp_path)
    return lambda n, limits="": Config.parse(cluster_text(n, ports=free_ports(2 * n), extra=PATIENT + limits))


@contextmanager
def without_threads():
    """Virtual time would race ahead while a thread writes a backup."""

    async def inline(function, *args, **_):
        await trio.lowlevel.checkpoint()
        return function(*args)

    with (
        patch("trio.to_thread.run_sync", inline),
        patch("trio.from_thread.run_sync", lambda call, *args: call(*args)),
        patch("epaxos.runtime.threads.in_kept", lambda name, *call: inline(*call)),
    ):
        yield


def opened(config, name, folder, machine=History, out=None, **options):
    log = Log(name, config.names, out=out or io.StringIO(), form="json")
    return epaxos.open_replica(config, name, machine, data=f"{folder}/{name}", log=log, **options)


async def back_up_stale(replica, path):
    """As `epaxos backup --stale`, which takes no snapshot, and so leaves the last writes after the earlier one."""
    export = replica.export
    with patch.object(replica, "export", lambda verb, *more: export(verb, *(["STALE"] if verb == "BEGIN" else more))):
        await replica.backup(path)


def back_up_the_log(replica):
    """Let the backups of a replica take no snapshot first, as those of the store or of a machine with a database."""
    replica.dispatcher.driver.exports.ends_at_snapshot = False


async def back_up(config, machine=History):
    """Write a backup with one command in its log."""
    async with opened(config, "CA", "old", machine) as replica:
        await replica.propose(b"one")
        back_up_the_log(replica)
        await replica.backup("backup")
