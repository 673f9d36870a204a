"""`bench compare --slow`: its refusals, its library and its relay. A busy machine only adds time, so it fails none."""

import json
import subprocess
import sys
import time

import pytest

from epaxos.bench.__main__ import bench
from epaxos.bench.harness import processors
from epaxos.bench.slow import hosts
from epaxos.errors import ConfigError
from epaxos.runtime import system

pytestmark = pytest.mark.skipif(not system.IS_LINUX, reason="needs Linux")


def compare(line):
    bench.main(["compare", *line.split()], standalone_mode=False)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("--etcd", "etcd .* cannot be slowed"),
        ("--links loss=1%", "timers of TCP are not slowed"),
        ("--links jitter=5ms", "timers of TCP are not slowed"),
        ("--links rate=10mbit", "timers of TCP are not slowed"),
        ("--backend virtual", "leave out --slow or --backend"),
        ("--replicas CA,VA,IR --clients CA,JP", "site without a voter"),
    ],
)
def test_slow_refuses_what_it_cannot_slow(line, why):
    with pytest.raises(ConfigError, match=why):
        compare(f"--slow 4 {line}")


@pytest.mark.parametrize(("compiler", "why"), [("absent-cc", "there is no `absent-cc`"), ("false", "did not compile")])
def test_slow_refuses_to_run_without_a_working_compiler(monkeypatch, compiler, why):
    monkeypatch.setenv("CC", compiler)
    with pytest.raises(ConfigError, match=why):
        compare("--slow 4")


def test_slow_1_refuses_more_replicas_than_cores_and_suggests_a_factor(monkeypatch):
    monkeypatch.setattr(processors, "allowed", lambda: [0, 1])
    with pytest.raises(ConfigError, match="5 replicas and 2 cores: try --slow 4"):
        compare("--slow 1")


SLOWED = """
import hashlib, json, os, select, threading, time

def compute():
    until_s = time.thread_time() + 0.011
    while time.thread_time() < until_s:
        hashlib.sha256(bytes(1_000_000))

def in_thread():
    (thread := threading.Thread(target=compute)).start()
    thread.join()

def took_s(work):
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s

file, syncing = os.open("file", os.O_CREAT | os.O_WRONLY), os.open("file", os.O_WRONLY | os.O_DSYNC)
(epoll := select.epoll()).poll(0)
steps = {
    "epoll": lambda: epoll.poll(0.011),
    "select": lambda: select.select([], [], [], 0.011),
    "sleep": lambda: time.sleep(0.011),
    "lock": lambda: threading.Event().wait(0.011),
    "main thread": compute,
    "other thread": in_thread,
    "fsync": lambda: [os.fsync(file), os.fsync(file)],
    "fdatasync": lambda: [os.pwrite(file, bytes(1 << 16), 0), os.fdatasync(file)],
    "O_DSYNC": lambda: os.pwrite(syncing, bytes(1 << 16), 0),
}
print(json.dumps({name: took_s(work) for name, work in steps.items()}))
"""


@pytest.mark.slow
def test_the_library_lets_no_wait_thread_or_sync_outrun_the_slow_clock(monkeypatch, tmp_path):
    monkeypatch.setattr(hosts.SyncTime, "measured", lambda: hosts.SyncTime(least_us=6_000, us_per_mib=16 * 6_000))
    with hosts.open_hosts(20, replicas=1) as found:
        line = ["env", f"LD_PRELOAD={found.library}", sys.executable, "-c", SLOWED]
        began_s = time.monotonic()
        took_s = json.loads(subprocess.run(line, cwd=tmp_path, capture_output=True, check=True, timeout=300).stdout)
    assert [name for name, each in took_s.items() if each < 0.01] == []
    assert time.monotonic() - began_s >= 20 * sum(took_s.values())


SYNCING = """
import os, select, time

file, steps_back = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR), 0
select.epoll().poll(0)
for turn in range(5_000):
    sum(range(turn % 500))  # debts of many sizes
    before_ns = time.monotonic_ns()
    os.fsync(file)
    steps_back += time.monotonic_ns() < before_ns
print(steps_back)
"""


@pytest.mark.slow
def test_the_slow_clock_does_not_step_back_across_a_short_sync(monkeypatch):
    monkeypatch.setattr(hosts.SyncTime, "measured", lambda: hosts.SyncTime(least_us=1, us_per_mib=1))
    with hosts.open_hosts(5, replicas=1) as found:
        line = ["env", f"LD_PRELOAD={found.library}", sys.executable, "-c", SYNCING]
        assert subprocess.run(line, capture_output=True, check=True, timeout=300).stdout == b"0\n"


@pytest.mark.slow
def test_a_library_that_cannot_be_preloaded_is_refused(monkeypatch, tmp_path):
    (folder := tmp_path / "with space").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    monkeypatch.setattr(hosts.SyncTime, "measured", lambda: hosts.SyncTime(least_us=1, us_per_mib=1))
    with pytest.raises(ConfigError, match="TMPDIR"), hosts.open_hosts(2, replicas=1):
        pass
    assert not list(folder.iterdir())
