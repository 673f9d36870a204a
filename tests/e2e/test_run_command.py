"""From a class to a tested service: `epaxos run`, the fixture, the typed handle, and the example with FastAPI."""

import ast
import os
import re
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
from tests.e2e.pages import blocks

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
LOOP = """
import epaxos

def forever():
    while True:
        pass

class Loop(epaxos.Replicated):
    @epaxos.writes
    def spin(self):
        forever()
"""
EMBEDDED = """
import signal, sys, epaxos, loop
{}
with epaxos.replicate(loop.Loop, "cluster.toml", "CA", data="CA", clients=True, stop_timeout_s=4) as handle:
    epaxos.replica_of(handle).serve_forever()
"""
PROGRAMS = {
    "by_run": "import sys, epaxos.cli.object_replica; epaxos.cli.object_replica.STOP_TIMEOUT_S = 2\n"
    "sys.argv[1:] = 'run loop:Loop CA --data CA'.split(); epaxos.cli.main()",
    "by_signal": EMBEDDED.format(""),
    "by_handler": EMBEDDED.format("signal.signal(signal.SIGTERM, lambda *_: sys.exit())"),
}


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


def test_the_worker_of_a_plain_log_on_its_page(repository, service, start, cluster_text, monkeypatch):
    class Handled(Exception):
        """Ends the page's endless loop."""

    def handle(payload):
        raise Handled(payload)

    async def main():
        names = {"epaxos": epaxos, "saved": "", "handle": handle}
        await eval(compile(example, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)

    page = blocks(repository / "docs" / "how-to" / "follow-the-log.md")
    example = next(block.text for block in page if "epaxos.PlainLog" in block.text)
    (service / "cluster.toml").write_text(cluster_text(1, ports=free_ports(2)))
    monkeypatch.chdir(service)
    start("serving", "epaxos", "run", "epaxos:PlainLog", "CA", "--data", "CA")
    with pytest.raises(Handled, match="paid"):
        trio.run(main)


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
    assert replica.wait(120) == 0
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


def test_a_state_that_could_not_be_saved_is_refused_at_the_start(service, start, serve_object):  # noqa: F811
    class Spans(epaxos.Replicated):
        span: range | None = None

        @epaxos.writes
        def put(self, end: int) -> None:
            self.span = range(end)

    with pytest.raises(TypeError, match=r"Spans\.span may hold a range"):
        serve_object(Spans)
    desk = service / "desk.py"
    desk.write_text(desk.read_text().replace("holders: list[str]", "holders: list[range]"))
    replica, _ = start("Desk.holders may hold a range", "epaxos", "run", "desk:Desk", "--dev")
    assert replica.wait(120) == 2


def test_an_error_of_the_replica_is_printed(service, start, cluster_text):
    (service / "cluster.toml").write_text(cluster_text(1))
    replica, _ = start("no replica 'XX'", "epaxos", "run", "desk:Desk", "XX", "--data", "data")
    assert replica.wait(120) == 2


def next_line(process, text):
    return next(line for line in process.stderr if text in line)


@pytest.fixture
def alone(service):
    """Write the file of a cluster with only CA, and return its path."""
    addresses = zip(("peer", "client", "http"), free_ports(3), strict=True)
    lines = ['cluster = "shop"', "[[replica]]", 'name = "CA"', *(f'{key} = "127.0.0.1:{at}"' for key, at in addresses)]
    (service / "cluster.toml").write_text("\n".join([*lines, ""]))
    return service / "cluster.toml"


def test_sighup_reloads_the_users_and_a_failed_one_shows_in_health(service, start, alone, capsys):
    replica, _ = start("http_listening", "epaxos", "run", "desk:Desk", "CA", "--data", "CA", OPS="secret")
    assert run(["health", "--wait", "120", "--config", str(alone)]) == 0
    before = alone.read_text()
    (service / "before.toml").write_text(before)
    alone.write_text("[")
    replica.send_signal(signal.SIGHUP)
    next_line(replica, "reload_failed")
    assert run(["health", "--config", str(service / "before.toml")]) == 1
    assert "its last reload failed" in capsys.readouterr().out
    alone.write_text(f'{before}[[user]]\nname = "ops"\nrole = "admin"\npassword = {{ env = "OPS" }}\n')
    replica.send_signal(signal.SIGHUP)
    next_line(replica, '"reloaded"')
    alone.write_text(alone.read_text().replace("admin", "read"))
    assert '"reload_needed"' in next_line(replica, "users: ops")
    assert run(["health", "--config", str(service / "before.toml")]) == 1
    assert "NOAUTH" in capsys.readouterr().out


def test_it_emulates_delays_and_exits_with_its_parent(service, start, alone):
    words = ["-m", "epaxos", "run", "desk:Desk", "CA", "--data", "CA", "--exit-with-parent", "--emulate"]
    replica, _ = start("no-such-matrix", *words[1:], "no-such-matrix")
    assert replica.wait(120) == 2
    (service / "parent.py").write_text(f"import subprocess, sys; subprocess.run([sys.executable, *{words}, 'gryff5'])")
    parent, _ = start("http_listening", "parent")
    parent.kill()
    assert "the parent process is gone" in parent.stderr.read(), "the pipe ends with the replica"


@pytest.mark.parametrize(("program", "code"), [("by_run", 1), ("by_signal", -signal.SIGTERM), ("by_handler", 1)])
def test_a_method_that_loops_is_named_and_sigterm_ends_its_replica(service, start, alone, capsys, program, code):
    (service / "loop.py").write_text(LOOP)
    (service / f"{program}.py").write_text(PROGRAMS[program])
    replica, _ = start("http_listening", program)
    names = {"__name__": __name__}
    exec(LOOP, names)
    assert run(["health", "--wait", "120", "--config", str(alone)]) == 0
    with epaxos.connect(names["Loop"], alone, timeout_s=3) as loop, pytest.raises(epaxos.Unknown):
        loop.spin()
    named = r"Loop.spin has run for \d+ s, and is at \S+loop.py:\d+ in forever, called from \S+ in Loop.spin"
    assert re.search(named, next_line(replica, "slow_method"))
    assert run(["health", "--config", str(alone)]) == 1
    assert re.search(named, capsys.readouterr().out)
    replica.send_signal(signal.SIGTERM)
    assert replica.wait(120) == code
    assert code < 0 or "cannot stop, since Loop.spin" in replica.stderr.read()
    _, line = start("slow_method", program)
    assert re.search(named, line), "a start runs the call again"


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


def test_eventlet_is_refused_before_the_first_call(monkeypatch):
    monkeypatch.setitem(sys.modules, "eventlet", types.ModuleType("eventlet"))
    monkeypatch.setattr("epaxos.runtime.system.has_lost_its_poll", lambda: True)
    with pytest.raises(epaxos.ConfigError, match="eventlet has patched"), epaxos.SyncClient("127.0.0.1:1"):
        pass


def test_exhausted_memory_ends_it_with_one_sentence(tmp_path):
    program = """
from unittest import mock
from epaxos import cli
with mock.patch("epaxos.cli.object_replica.serve", side_effect=MemoryError):
    raise SystemExit(cli.main())
"""
    line = [sys.executable, "-c", program, "run", "epaxos:SqliteMachine", "--dev"]
    done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and done.stderr.splitlines()[-1].startswith("epaxos: out of memory"), done.stderr
