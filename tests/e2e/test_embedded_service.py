"""The replicated object of the manual, and the web service around it, as real processes."""

import json
import shutil
import sqlite3
import subprocess
import sys
import urllib.request
from contextlib import AsyncExitStack, closing

import pytest
import trio

from epaxos.bench.harness.ports import free_ports
from tests.conftest import WITHIN_S
from tests.support.processes import running

pytestmark = pytest.mark.e2e

SITES = ("CA", "VA", "IR")
ACCOUNTS = [letter * 2000 for letter in "abcd"]


@pytest.fixture
def folder(repository, tmp_path, cluster_text):
    shutil.copytree(repository / "examples", tmp_path, dirs_exist_ok=True)
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)))
    return tmp_path


@pytest.mark.thorough
@pytest.mark.trio
async def test_three_processes_share_the_ledger_until_ctrl_c(folder):
    async with AsyncExitStack() as stack:
        programs = [await stack.enter_async_context(running(folder, "accounts.py", site)) for site in SITES]
        assert sorted([await each.lines(1) for each in programs]) == [["30"], ["60"], ["90"]]
        for each in programs:
            await each.interrupt()


def test_the_blocking_form_has_the_types_of_the_methods(repository, tmp_path):
    program = (repository / "examples" / "accounts.py").read_text() + '        ledger.add("alice", "30")\n'
    (tmp_path / "program.py").write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", str(tmp_path / "program.py")]
    said = subprocess.run(command, cwd=repository, capture_output=True, text=True).stdout
    assert 'Argument 2 to "add" of "Ledger" has incompatible type "str"' in said and "Found 1 error" in said


@pytest.mark.thorough
def test_the_page_shows_the_program_as_it_is(repository):
    page = "docs/how-to/replicate-an-object.md"
    assert (repository / "examples" / "accounts.py").read_text() in (repository / page).read_text()


async def request(url, method="GET"):
    def send():
        with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=WITHIN_S) as response:
            return json.load(response)

    return await trio.to_thread.run_sync(send)


@pytest.mark.trio
async def test_a_service_returns_by_a_snapshot_and_its_consumer_misses_nothing(folder, monkeypatch):
    config = folder / "cluster.toml"
    config.write_text(config.read_text() + "[limits]\ncheckpoint_bytes = 65536\nlog_bytes = 600000\naway_bytes = 0\n")
    ports = dict(zip(SITES, free_ports(3), strict=True))
    urls = {site: f"http://127.0.0.1:{port}" for site, port in ports.items()}

    async def start(site):
        monkeypatch.setenv("SITE", site)
        words = ("-m", "uvicorn", "service:app", "--no-access-log", "--port", str(ports[site]))
        program = await stack.enter_async_context(running(folder, *words))
        while program.process.returncode is None:
            try:
                await (await trio.open_tcp_stream("127.0.0.1", ports[site])).aclose()
            except OSError:
                await trio.sleep(0.1)
            else:
                return program
        raise AssertionError(f"{site} has ended")

    async def add(site, account):
        for _ in range(20):
            await request(f"{urls[site]}/accounts/{account}?amount=1", "POST")

    async def load(*sites, meanwhile=lambda: None):
        async with trio.open_nursery() as nursery:
            for site, account in zip(sites * 4, ACCOUNTS, strict=False):
                nursery.start_soon(add, site, account)
            missing = 20 * len(ACCOUNTS)
            while missing:
                missing -= int((await audit.lines(1))[0].split()[0])
                meanwhile()

    with trio.fail_after(WITHIN_S):
        async with AsyncExitStack() as stack:
            ca, *_ = [await start(site) for site in SITES]
            audit = await stack.enter_async_context(running(folder, "audit.py", *urls.values()))
            await load(*SITES)
            for _ in range(6):
                await load("VA", "IR", meanwhile=ca.process.kill)
            await start("CA")
            await load(*SITES)
            assert [await request(f"{urls['CA']}/accounts/{account}") for account in ACCOUNTS] == [160] * 4
            command = [sys.executable, "-m", "epaxos", "status", "--json", "--wait", "60"]
            status = json.loads((await trio.run_process(command, cwd=folder, capture_stdout=True)).stdout)
            assert status[0]["incarnation"] > 2, "it has restarted by itself, with a snapshot"
    with closing(sqlite3.connect(folder / "audit.db")) as db:
        assert db.execute("SELECT sum(amount) FROM calls GROUP BY account").fetchall() == [(160,)] * 4
