"""Replicated objects in real processes under load: a new price, SIGTERM, and the workers of gunicorn."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress

import pytest

import epaxos
from epaxos.bench.harness.ports import free_ports

pytestmark = pytest.mark.e2e

SITES = ("CA", "VA", "IR")
PATIENCE_S = 300
SHOP = """
import sys, threading, time, uuid
import epaxos

class Shop(epaxos.Replicated):
    def __init__(self):
        self.paid, self.visits, self.ballast = {{}}, 0, []

    @epaxos.writes(version={version})
    def buy(self, order):
        return self.paid.setdefault(order, {price})

    @epaxos.writes
    def visit(self):
        self.visits += 1

    @epaxos.writes
    def fill(self, megabytes):
        self.ballast += [b"%08d" % each * 1250 for each in range(100 * megabytes)]

    @epaxos.reads
    def all(self):
        return self.paid

def load(name, call, pause_s):
    with open(name, "a", buffering=1) as out:
        while not time.sleep(pause_s):
            try:
                out.write(f"{{(order := uuid.uuid4().hex)}} {{call(order)}}\\n")
            except epaxos.EpaxosError as error:
                print(name, "failed:", error, file=sys.stderr, flush=True)

if __name__ == "__main__":
    with epaxos.replicate(Shop, "cluster.toml", sys.argv[1], data=sys.argv[1], clients=True, timeout_s=300) as shop:
        for arguments in ("told", shop.buy, 0.005), ("visits", lambda _: shop.visit(), 0.1):
            threading.Thread(target=load, args=arguments, daemon=True).start()
        epaxos.replica_of(shop).serve_forever()
"""


class Processes:
    def __init__(self, folder):
        self.folder, self.running = folder, {}

    def start(self, name, *words):
        with (self.folder / f"{name}.log").open("a") as log:
            options = {"cwd": self.folder, "env": {**os.environ, "SITE": "CA"}, "start_new_session": True}
            self.running[name] = subprocess.Popen([sys.executable, *words], stdout=log, stderr=log, **options)

    def stop(self, name, number=signal.SIGTERM):
        self.running[name].send_signal(number)
        code = self.running[name].wait(PATIENCE_S)
        del self.running[name]
        return code

    def logs(self):
        return "".join(path.read_text() for path in sorted(self.folder.glob("*.log")))

    def until(self, holds):
        deadline_s = time.monotonic() + PATIENCE_S
        while not holds():
            assert time.monotonic() < deadline_s, self.logs()
            assert all(each.poll() is None for each in self.running.values()), self.logs()
            time.sleep(0.2)

    def is_ready(self, site):
        with suppress(epaxos.EpaxosError), epaxos.SyncClient(self.folder / "cluster.toml", site, retry_ms=0) as client:
            status = client.execute("EPAXOS", "STATUS")
            return f'"name": "{site}"'.encode() in status and b'"ready": true' in status
        return False

    def deploy(self, site, price, version):
        script = self.folder / f"shop_{site}.py"  # a shared file might be empty just as another site reads it
        script.write_text(SHOP.format(price=price, version=version))
        self.start(site, script.name, site)

    def told(self):
        lines = (self.folder / "told").read_text().split("\n")[:-1] if (self.folder / "told").exists() else []
        return {order: int(price) for order, price in map(str.split, lines)}

    def answers(self, price):
        return list(self.told().values()).count(price)

    @contextmanager
    def shop(self, site):
        names = {"__name__": "shop"}
        exec(SHOP.format(price=0, version=1), names)
        with epaxos.connect(names["Shop"], self.folder / "cluster.toml", site, timeout_s=PATIENCE_S) as shop:
            yield shop


@pytest.fixture
def processes(repository, tmp_path, cluster_text):
    shutil.copytree(repository / "examples", tmp_path, dirs_exist_ok=True)
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)))
    yield (found := Processes(tmp_path))
    for each in found.running.values():
        with suppress(ProcessLookupError):
            os.killpg(each.pid, signal.SIGKILL)
        each.wait()
    for site in SITES:
        shutil.rmtree(tmp_path / site, ignore_errors=True)


@pytest.mark.parametrize(
    "trouble", ["kill -9", *(pytest.param(each, marks=pytest.mark.slow) for each in ("none", "one down", "200 MB"))]
)
def test_a_rolling_change_of_a_price_rewrites_no_answer(processes, trouble):
    sites = list(SITES)
    for site in sites:
        processes.deploy(site, 20, 1)
    processes.until(lambda: processes.answers(20) >= 100 and all(map(processes.is_ready, sites)))
    if trouble == "200 MB":
        with processes.shop("CA") as shop:
            shop.fill(200)
    if trouble == "one down":
        processes.stop(sites.pop(), signal.SIGKILL)
    processes.until(lambda: processes.answers(20) >= 1000)
    for site in sites:
        number = signal.SIGKILL if (trouble, site) == ("kill -9", "CA") else signal.SIGTERM
        assert processes.stop(site, number) == -number
        processes.deploy(site, 25, 2)
        processes.until(lambda: processes.is_ready(site))  # noqa: B023
    processes.until(lambda: processes.answers(25) >= 100)
    for site in sites:
        told = processes.told()
        with processes.shop(site) as shop:
            shop.visit()
            assert told.items() <= epaxos.stale(shop).all().items()
    assert "visits failed" not in processes.logs() and "states_differ" not in processes.logs()
    print(f"{len(told)} answers, {processes.logs().count('state_fetched')} fetches")


@pytest.mark.slow
def test_the_same_change_without_a_version_makes_health_name_the_module(processes):
    for site, price in zip(SITES, (20, 20, 25), strict=True):
        processes.deploy(site, price, 1)

    def is_named():
        command = [sys.executable, "-m", "epaxos", "health"]
        done = subprocess.run(command, cwd=processes.folder, capture_output=True, text=True, timeout=PATIENCE_S)
        return done.returncode and "runs another release, which differs in the module" in " ".join(done.stdout.split())

    processes.until(is_named)


@pytest.mark.parametrize("options", [["--preload"], pytest.param([], marks=pytest.mark.slow)], ids=str)
def test_four_workers_draw_each_ticket_once_while_replicas_are_killed(processes, options):
    for site in SITES:
        processes.start(site, "-m", "epaxos", "run", "desk:Desk", site, "--data", site)
    (port,), answers, is_over = free_ports(1), {}, threading.Event()
    processes.start("web", "-m", "gunicorn", "-w", "4", "-t", "300", "-b", f"127.0.0.1:{port}", *options, "web:app")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def draw(holder):
        try:
            with opener.open(f"http://127.0.0.1:{port}/{holder}", b"", timeout=PATIENCE_S) as response:
                return int(response.read())
        except OSError as error:
            return error

    def load(number):
        for count in itertools.takewhile(lambda _: not is_over.wait(0.02), itertools.count()):
            answers[holder] = draw(holder := f"{number}-{count}")

    def serves():
        before = len(answers)
        processes.until(lambda: len(answers) >= before + 50)

    processes.until(lambda: all(map(processes.is_ready, SITES)) and isinstance(draw("first"), int))
    threads = [threading.Thread(target=load, args=(number,)) for number in range(8)]
    try:
        for each in threads:
            each.start()
        for site in SITES:
            serves()
            processes.stop(site, signal.SIGKILL)
            serves()
            processes.start(site, "-m", "epaxos", "run", "desk:Desk", site, "--data", site)
            processes.until(lambda: processes.is_ready(site))  # noqa: B023
    finally:
        is_over.set()
        for each in threads:
            each.join()
    assert [each for each in answers.values() if not isinstance(each, int)] == [], processes.logs()
    names = {"__name__": "desk"}
    exec((processes.folder / "desk.py").read_text(), names)
    with epaxos.connect(names["Desk"], processes.folder / "cluster.toml") as desk:
        assert answers == {holder: ticket for ticket, holder in enumerate(desk.all(), 1) if holder != "first"}
        assert len(desk.all()) == len(answers) + 1
    print(f"{len(answers)} tickets")


STOPPED = """
import signal, sys
import {library}, epaxos

class Till(epaxos.Replicated):
    total = 0

    @epaxos.writes(version=int(sys.argv[1]))
    def sell(self):
        self.total += 10 * int(sys.argv[1])
        return self.total

async def main():
    async with epaxos.replicate(Till, "one.toml", "CA", data="CA") as till:
        print("total", await till.sell(), flush=True)
        signal.raise_signal(signal.SIGTERM)
        await {library}.sleep(300)

{library}.run({main})
"""


@pytest.mark.parametrize(("library", "main"), [("trio", "main"), ("asyncio", "main()")])
def test_sigterm_is_a_clean_stop_under_an_event_loop(processes, cluster_text, library, main):
    (processes.folder / "one.toml").write_text(cluster_text(1, ports=free_ports(2)))
    (processes.folder / "till.py").write_text(STOPPED.format(library=library, main=main))
    for version in "12":
        processes.start("CA", "till.py", version)
        assert processes.running["CA"].wait(PATIENCE_S) == -signal.SIGTERM, processes.logs()
    assert re.findall(r"total (\d+)", processes.logs()) == ["10", "30"]


def test_sigterm_ends_a_program_that_blocks_the_event_loop_of_its_replica(processes, cluster_text):
    (processes.folder / "one.toml").write_text(cluster_text(1, ports=free_ports(2)))
    blocked = STOPPED.replace("await {library}.sleep(300)", "__import__('time').sleep(3000)")
    blocked = blocked.replace('data="CA"', 'data="CA", stop_timeout_s=0.1')
    (processes.folder / "till.py").write_text(blocked.format(library="trio", main="main"))
    processes.start("CA", "till.py", "1")
    assert processes.running["CA"].wait(PATIENCE_S) == -signal.SIGTERM, processes.logs()


EDITED = """
import os, signal, epaxos

class Till(epaxos.StateMachine):
    sales = b""

    def apply(self, command):
        self.sales += b"{price}"
        return b"OK"

    def save(self):
        return [self.sales]

    def load(self, chunks):
        self.sales = b"".join(chunks)

with epaxos.open_replica("one.toml", "CA", Till, data="CA") as replica:
    replica.propose(b"sell", retry_s=30)
    print("prices", sorted(set(replica.read(lambda till: till.sales.decode()))), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        replica.propose(b"sell", retry_s=30)
"""


def test_sigterm_saves_a_machine_on_bytes_whose_program_writes_on(processes, cluster_text):
    (processes.folder / "one.toml").write_text(cluster_text(1, ports=free_ports(2)))
    for price in "12":
        (processes.folder / "till.py").write_text(EDITED.format(price=price))
        processes.start("CA", "till.py")
        assert processes.running["CA"].wait(PATIENCE_S) == -signal.SIGTERM, processes.logs()
    assert re.findall(r"prices (.*)", processes.logs()) == ["['1']", "['1', '2']"]
    assert "Traceback" not in processes.logs()


def test_the_fixture_of_the_page_works(repository, tmp_path):
    def blocks(page):
        return re.findall(r"(?s)```python\n(.*?)```", (repository / "docs" / "how-to" / f"{page}.md").read_text())

    examples = repository / "examples"
    shutil.copy(examples / "accounts.py", tmp_path)
    fixture = next(each for each in blocks("replicate-an-object") if "@pytest.fixture" in each)
    test = 'def test_add(ledger):\n    assert ledger.add("ann", 5) == 5\n'
    (tmp_path / "test_pages.py").write_text("\n".join((fixture, test)))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert "1 passed" in done.stdout, done.stdout
