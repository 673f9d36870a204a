"""What the manual promises on macOS and Windows. It needs only the package and pytest:

    python -m pytest --noconftest tests/e2e/platforms/laptop.py

`test_platforms.py` runs it under an imitation of macOS and under Wine, and the GitHub workflow on the real systems.
"""

import logging
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import config_new
from epaxos.testing.fixtures import serve_object  # noqa: F401

README = (Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8")
EPAXOS = (sys.executable, "-m", "epaxos")
WITHIN_S = 300
IS_WINDOWS = sys.platform == "win32"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    assert sys.platform != "linux"
    monkeypatch.chdir(tmp_path)


def write_config(*names, has_http=False):
    peers, clients, http = free_ports(3 * len(names))[:: len(names)]
    http = http if has_http else None
    Path("cluster.toml").write_text(config_new.text(names, cluster="shop", peers=peers, clients=clients, http=http))


def run(*words, code=0):
    done = subprocess.run([*EPAXOS, *words], input="", capture_output=True, encoding="utf-8", timeout=WITHIN_S)
    assert done.returncode == code and "Traceback" not in done.stderr, done.stdout + done.stderr
    return done.stderr if code else done.stdout


@contextmanager
def started(*words, **more):
    """A process, which is killed at the end. Its log is the test's."""
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, **more) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_fixture(serve_object):  # noqa: F811
    with epaxos.connect(epaxos.ReplicatedCounter, serve_object(epaxos.ReplicatedCounter)) as counter:
        assert [counter.add(), counter.add()] == [1, 2]


def test_the_first_page_embeds_a_log():
    Path("counter.py").write_text(re.search(r"```python\n(.*?)```", README, re.DOTALL)[1])
    write_config("CA", "VA", "IR", has_http=True)
    with ExitStack() as stack:
        processes = [stack.enter_context(started(sys.executable, "counter.py", site)) for site in ("CA", "VA", "IR")]
        lines = {each.stdout.readline().strip() for each in processes}
    assert lines == {f"b'{count}'" for count in (1, 2, 3)}


def test_the_first_page_compares_with_raft():
    words = re.search(r"^epaxos (bench compare .*?) +#", README, re.MULTILINE)[1].split()
    assert "raft" in run(*words, "--seconds", "1", "--clients", "1", "--sites", "CA,VA,IR").lower()


def test_an_object_keeps_its_state_over_a_restart_and_each_start_warns_once(caplog):
    write_config("CA")
    for count in (1, 2):
        log = logging.getLogger("laptop")
        with epaxos.replicate(epaxos.ReplicatedCounter, "cluster.toml", "CA", data="CA", log=log) as counter:
            assert counter.add() == count
            with (
                pytest.raises(epaxos.StorageError, match="in use"),
                epaxos.open_replica("cluster.toml", "CA", data="CA"),
            ):
                pass
        assert caplog.text.count("development_only") == caplog.text.count("ignores `limits.memory_bytes`") == count


def test_sqlite_keeps_its_rows_over_a_restart():
    write_config("CA")
    for count in (1, 2):
        with epaxos.open_replica("cluster.toml", "CA", lambda: epaxos.SqliteMachine("CA.db"), data="CA") as replica:
            db = epaxos.sql(replica)
            db.execute("CREATE TABLE IF NOT EXISTS t (x)")
            assert db.execute("INSERT INTO t VALUES ('\n') RETURNING rowid") == [(count,)]


@pytest.mark.slow
def test_a_replica_serves_the_commands_and_survives_a_kill():
    write_config("CA")
    for count in (1, 2):
        with started(*EPAXOS, "replica", "CA", "--data", "CA", "--exit-with-parent"):
            run("status", "--wait", str(WITHIN_S // 2))
            with epaxos.SyncClient("cluster.toml") as store:
                assert store.incr("visits") == count
                store.set("bytes", b"\r\n\x1a" * 100_000)
            run("backup", "shop.backup")
            if count == 2:
                assert run("get", "visits") == "2\n"
                assert "used_memory" in run("do", "INFO")
                run("scrub")
                assert IS_WINDOWS or run("lock", "job", "--", "echo", "held") + run("top", "--once")
    run("inspect", "--verify", "CA")
    run("inspect", "shop.backup")
    if not IS_WINDOWS:
        run("restore", "shop.backup", "--as", "CA", "--data", "restored")


@pytest.mark.slow
def test_run_dev():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    words = ("run", "epaxos:ReplicatedCounter", "--dev", "--data", "dev", "--set", f"replica.dev.client={address}")
    with started(*EPAXOS, *words, stderr=subprocess.STDOUT) as process:
        assert any(line.startswith("Call it with") for line in process.stdout)
        with epaxos.connect(epaxos.ReplicatedCounter, address) as counter:
            assert counter.add() == 1


@pytest.mark.slow
def test_the_simulator():
    run("sim", "--seeds", "1..2", "--jobs", "2")


@pytest.mark.slow
def test_the_demo():
    if IS_WINDOWS:
        assert "needs Linux or macOS" in run("demo", code=2)
    else:
        assert "IR" in run("demo", "--seconds", "2", "--sites", "CA,VA,IR")


@pytest.mark.slow
def test_what_cannot_work_says_so_in_one_sentence():
    write_config("CA")
    lines = ["topology up gryff5", "topology status", "replica CA --data CA --clock-device x"]
    for line in lines + ["lock job -- x", "top", "bench peers"] * IS_WINDOWS:
        assert re.fullmatch(r"epaxos: [^.]* needs Linux[^.]*", run(*line.split(), code=2).splitlines()[-1])
