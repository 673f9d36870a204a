"""A thread that serves a loop itself, with trio as its guest: both go on, and either may end the run."""

import gc
import os
import subprocess
import sys
import threading
import weakref
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from epaxos import open_replica
from epaxos.bench.harness.ports import free_ports
from epaxos.errors import Unknown
from epaxos.kv.machine import Kv
from epaxos.net import host
from epaxos.net.loop import Loop
from epaxos.node.config import Config
from epaxos.storage import wal_file
from epaxos.storage.syncer import PureWorker, Syncer
from tests.conftest import WITHIN_S, ClusterText


def test_a_loop_and_the_tasks_of_trio_run_alongside_each_other():
    turns = []

    async def main():
        with trio.fail_after(WITHIN_S), closing(Loop()) as loop:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(loop.run, lambda: turns.append(1))
                await trio.sleep(0.001)
                assert await trio.to_thread.run_sync(lambda: 7) == 7
                before = len(turns)
                loop.wake()
                while len(turns) == before:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()

    host.run(main)
    assert turns


def test_the_host_keeps_nothing_of_a_loop_that_has_failed():
    class State:
        def turn(self):
            raise KeyError

    async def main():
        state = State()
        reference = weakref.ref(state)
        with closing(Loop()) as loop, suppress(KeyError):
            await loop.run(state.turn)
        del state, loop
        gc.collect()
        assert reference() is None

    host.run(main)


def test_a_turn_is_called_when_it_is_due_although_nothing_happens():
    async def main():
        with trio.fail_after(WITHIN_S), closing(Loop()) as loop:
            due_us = round((trio.current_time() + 0.02) * 1e6)
            called = trio.Event()

            def turn():
                if trio.current_time() * 1e6 >= due_us:
                    called.set()
                    return None
                return due_us

            async with trio.open_nursery() as nursery:
                nursery.start_soon(loop.run, turn)
                await called.wait()
                nursery.cancel_scope.cancel()

    host.run(main)


def test_what_a_turn_raises_comes_out_of_the_loop():
    async def main():
        def turn():
            raise ValueError("the disk is gone")

        with closing(Loop()) as loop:
            with pytest.raises(ValueError, match="the disk is gone"):
                await loop.run(turn)
            await trio.lowlevel.checkpoint()

    host.run(main)


def test_what_the_program_raises_comes_out_of_the_run():
    async def main():
        await trio.lowlevel.checkpoint()
        raise OSError("no")

    with pytest.raises(OSError, match="no"):
        host.run(main)


REFUSED_THREAD = """
import threading, time, trio
from epaxos.net import host
from epaxos.net.loop import Loop

def refuse(thread):
    raise RuntimeError("can't start new thread")

async def main():
    async with trio.open_nursery() as nursery:
        turned = trio.Event()
        nursery.start_soon(Loop().run, turned.set)
        await turned.wait()
        threading.Thread.start = refuse
        while True:  # take each idle thread that trio could wait in
            try:
                trio.lowlevel.start_thread_soon(lambda: time.sleep(3_600), print)
            except RuntimeError:
                await trio.sleep(0.01)

host.run(main)
"""


@pytest.mark.e2e
@pytest.mark.skipif(sys.platform != "linux", reason="trio is a guest only on Linux")
def test_run_ends_if_trio_is_refused_the_thread_in_which_it_waits():
    ended = subprocess.run(
        [sys.executable, "-c", REFUSED_THREAD], capture_output=True, text=True, timeout=WITHIN_S, check=False
    )
    assert ended.returncode == 1 and "RuntimeError: can't start new thread" in ended.stderr


def test_another_loop_can_follow():
    async def main():
        for _ in range(2):
            with trio.fail_after(WITHIN_S), closing(Loop()) as loop:
                turned = trio.Event()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(loop.run, turned.set)
                    await turned.wait()
                    nursery.cancel_scope.cancel()

    host.run(main)


def test_a_hung_disk_does_not_freeze_the_thread_that_serves(
    cluster_text: ClusterText, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    text = cluster_text(1, ports=free_ports(2), extra="[limits]\nrequest_timeout_ms = 2000\n")
    works = threading.Event()
    works.set()
    monkeypatch.setattr(wal_file, "Syncer", partial(Syncer, worker=PureWorker))
    monkeypatch.setattr(os, "fdatasync", lambda fd: works.wait(WITHIN_S))

    async def main():
        with trio.fail_after(WITHIN_S):
            async with open_replica(Config.parse(text), "CA", Kv(), data=tmp_path) as replica:
                await replica.barrier()
                works.clear()
                with pytest.raises(Unknown):
                    await replica.barrier()
                works.set()
                await replica.barrier()

    host.run(main)
