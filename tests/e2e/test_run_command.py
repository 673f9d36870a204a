"""From a class to a tested service: `epaxos run`, the fixture, the typed handle, and the example with FastAPI."""

import os
import shutil
import signal
import subprocess
import sys
import types
import urllib.request

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.cli.app import run
from epaxos.testing.fixtures import serve_object  # noqa: F401  # a fixture

pytestmark = pytest.mark.e2e

TYPED = """
from typing import assert_type
import epaxos
from desk import Desk

async def main() -> None:
    async with epaxos.connect(Desk, "cluster.toml") as desk:
        assert_type(desk, epaxos.AsyncHandle[Desk])
        assert_type(await desk(Desk.draw, "ann", request_id="1"), int)
        assert_type(await epaxos.stale(desk)(Desk.all), list[str])
        await desk.draw("ann", "1")
        await desk(Desk.draw, 5, "1")  # type: ignore[arg-type]
    async with epaxos.replicate(Desk, "cluster.toml", "CA", data="CA") as local:
        assert_type(await local(Desk.all), list[str])
"""


@pytest.fixture
def service(repository, tmp_path):
    for name in ("desk.py", "api.py"):
        shutil.copy(repository / "examples" / name, tmp_path)
    return tmp_path


@pytest.fixture
def start(service):
    """Give a function that starts a module, and returns the process and its first line with a text."""
    started = []

    def begin(text, *words, **env):
        environment = {**os.environ, "TMPDIR": str(service), **env}
        command = [sys.executable, "-m", *words]
        started.append(subprocess.Popen(command, cwd=service, env=environment, stderr=subprocess.PIPE, text=True))
        return started[-1], next(line for line in started[-1].stderr if text in line)

    yield begin
    for each in started:
        each.kill()
        each.communicate()


def test_a_double_submit_draws_one_ticket_and_dev_leaves_nothing(service, start):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    replica, _ = start(address, "epaxos", "run", "desk:Desk", "--dev", "--set", f"replica.dev.client={address}")
    _, line = start("running on", "uvicorn", "--port", "0", "--no-access-log", "api:app", DESK=address)
    url = next(word for word in line.split() if word.startswith("http://"))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def draw(request_id):
        request = urllib.request.Request(f"{url}/tickets/{request_id}?holder=ann", method="PUT")
        with opener.open(request, timeout=120) as response:
            return int(response.read())

    assert [draw(each) for each in "aab"] == [1, 1, 2]
    assert list(service.glob("epaxos-dev-*"))
    replica.send_signal(signal.SIGTERM)
    replica.wait(120)
    assert not list(service.glob("epaxos-dev-*"))


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("desk:Desk CA", "NAME and --data"),
        ("desk:Desk CA --dev", "leave out NAME"),
        ("desk.py --dev", "expected MODULE:CLASS"),
        ("no_such_desk:Desk --dev", "cannot import no_such_desk"),
        ("json:Desk --dev", "no attribute 'Desk'"),
        ("json:JSONDecoder --dev", "derives from epaxos.Replicated"),
    ],
)
def test_a_wrong_command_line_gets_advice(words, advice, capsys, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert run(["run", *words.split()]) == 2
    assert advice in " ".join(capsys.readouterr().err.split())


def test_an_error_of_the_replica_is_printed(service, start, cluster_text):
    (service / "cluster.toml").write_text(cluster_text(1))
    replica, _ = start("no replica 'XX'", "epaxos", "run", "desk:Desk", "XX", "--data", "data")
    assert replica.wait(120) == 2


def test_the_fixture_gives_new_objects_and_the_handle_takes_only_marked_methods(serve_object):  # noqa: F811
    class Tally(epaxos.Replicated):
        count = 0

        @epaxos.writes
        def add(self, method: int) -> int:
            self.count += method
            return self.count

    async def use(address):
        async with epaxos.connect(Tally, address) as tally:
            assert [await tally(Tally.add, method=2), await tally.add(1)] == [2, 3]
            with pytest.raises(TypeError, match="a marked method"):
                tally(len)

    for _ in range(2):
        trio.run(use, serve_object(Tally))


def test_mypy_knows_the_awaited_calls(service, repository):
    (service / "typed.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "typed.py", "api.py"]
    environment = {**os.environ, "MYPYPATH": str(repository)}
    done = subprocess.run(command, cwd=service, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout


def test_gevent_is_refused_before_the_first_call(monkeypatch):
    monkeypatch.setitem(sys.modules, "gevent.monkey", types.SimpleNamespace(is_module_patched=lambda name: True))
    with pytest.raises(epaxos.ConfigError, match="gthread"), epaxos.connect(epaxos.ReplicatedDict, "127.0.0.1:1"):
        pass
    with pytest.raises(epaxos.ConfigError, match="gthread"), epaxos.SyncClient("127.0.0.1:1"):
        pass
