"""The replicated object of the manual, and a web service around a machine on bytes, as real processes."""

import itertools
import json
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import AsyncExitStack
from urllib.parse import urljoin

import pytest
import trio

from epaxos.bench.harness.ports import free_ports
from tests.conftest import WITHIN_S
from tests.e2e.pages import blocks
from tests.support.processes import epaxos, running

pytestmark = pytest.mark.e2e

SITES = ("CA", "VA", "IR")
PAYMENTS = 84
"""For each of twelve customers."""


@pytest.fixture
def folder(repository, tmp_path, cluster_text):
    shutil.copytree(repository / "examples", tmp_path, dirs_exist_ok=True)
    shutil.copy(repository / "tests" / "e2e" / "payment_service.py", tmp_path / "service.py")
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)))
    return tmp_path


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


class Service:
    """The three sites of `payment_service.py`, and the deploy that `page` shows."""

    def __init__(self, folder, stack, monkeypatch, page):
        self.folder, self.stack, self.monkeypatch = folder, stack, monkeypatch
        self.ports, self.programs = dict(zip(SITES, free_ports(3), strict=True)), {}
        self.blocks = blocks(page)
        self.requests = itertools.count()

    async def launch(self, *sites):
        for site in sites:
            self.monkeypatch.setenv("SITE", site)
            words = ("-m", "uvicorn", "service:app", "--no-access-log", "--port", str(self.ports[site]))
            self.programs[site] = await self.stack.enter_async_context(running(self.folder, *words))

    async def start(self, *sites):
        await self.launch(*sites)
        for site in sites:
            await self.until(site, "nobody/statement", lambda answer: answer is not None)

    async def kill(self, site):
        self.programs[site].process.kill()
        await self.programs[site].process.wait()

    async def ask(self, site, path):
        """Return the answer, or the code of an error as a text. Return None if the site is down or starting.

        Of an event, return its balance. A payment gets a new request id unless it has one.
        """
        if "?" in path and "request=" not in path:
            path += f"&request={next(self.requests)}"

        def send():
            url, method = (
                urljoin(f"http://127.0.0.1:{self.ports[site]}/accounts/", path),
                "POST" if "?" in path else "GET",
            )
            try:
                with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=WITHIN_S) as response:
                    answer = json.load(response)
                    return answer["balance"] if isinstance(answer, dict) else answer
            except urllib.error.HTTPError as error:
                with error:
                    return None if b"is starting" in error.read() else str(error.code)
            except urllib.error.URLError:
                return None

        return await trio.to_thread.run_sync(send)

    async def until(self, site, path, is_right):
        with trio.fail_after(WITHIN_S):
            while not is_right(await self.ask(site, path)):
                assert self.programs[site].process.returncode is None
                await trio.sleep(0.1)

    async def all_state(self, account, amounts):
        for site in SITES:
            await self.until(site, f"{account}/statement", lambda found: found != "503")
            assert await self.ask(site, f"{account}/statement") == amounts
            assert await self.ask(site, account) == sum(amounts)

    def edit(self):
        """Make the changes that the page shows."""
        shutil.copy(program := self.folder / "payments.py", self.folder / "payments_1.py")
        lines = [line[1:] for block in self.blocks if block.kind == "diff" for line in block.text.splitlines(True)]
        for old, new in zip(lines[::2], lines[1::2], strict=True):
            program.write_text(program.read_text().replace(old, new))

    async def check(self):
        """Run the page's test of a deploy."""
        (self.folder / "check.py").write_text(next(each.text for each in self.blocks if "previous=" in each.text))
        return await trio.run_process([sys.executable, "check.py"], cwd=self.folder, capture_stderr=True, check=False)


@pytest.fixture
async def service(repository, folder, monkeypatch):
    async with AsyncExitStack() as stack:
        yield Service(folder, stack, monkeypatch, repository / "docs" / "how-to" / "deploy-changed-code.md")


@pytest.mark.trio
async def test_the_service_deploys_its_second_version_and_states_each_payment_once(service, folder):
    await service.start(*SITES)
    payments = zip(SITES, (100, -30, -99), strict=True)
    assert [await service.ask(site, f"alice?amount={amount}") for site, amount in payments] == [100, 70, "409"]
    await service.all_state("alice", [100, -30])
    service.edit()
    assert (await service.check()).returncode == 0
    for site in SITES[:2]:
        await service.kill(site)
        await service.start(site)
        await service.ask(site, "alice?amount=5")
    health = await epaxos(folder, "health")
    assert health.code == 1 and "1 is in force until it runs at IR too" in health.out + health.err
    assert "1 of 2" in (await epaxos(folder, "status")).out
    await service.kill("IR")
    await service.start("IR")
    assert (await epaxos(folder, "health", "--wait", "60")).code == 0
    assert await service.ask("CA", "alice?amount=10") == 89
    await service.all_state("alice", [100, -30, 5, 5, 9])

    await service.kill("IR")
    shutil.copy(folder / "payments_1.py", folder / "payments.py")
    service.monkeypatch.setenv("SITE", "IR")
    async with running(folder, "-m", "uvicorn", "service:app", "--port", str(service.ports["IR"])) as old:
        with trio.fail_after(WITHIN_S):
            assert await old.process.wait() == 1, "the service ends with its replica"


@pytest.mark.trio
async def test_the_next_statement_has_each_payment_under_traffic_at_all_sites(service):
    async def customer(site, account):
        for number in range(1, PAYMENTS + 1):
            assert await service.ask(site, f"{account}?amount=1") == number
            assert await service.ask(site, f"{account}/statement") == [1] * number

    await service.start(*SITES)
    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(customer, SITES[number % 3], f"customer{number}")


@pytest.mark.trio
async def test_a_forgotten_version_fails_the_test_of_the_deploy_and_rewrites_no_payment(service, folder):
    # On a slow machine a periodic checkpoint would come first, and leave nothing to replay, or stop CA as diverged.
    program = folder / "payments.py"
    never = "from epaxos.engine.snapshot.comparisons import Comparisons\nComparisons.interval_us = lambda *_: 1 << 62\n"
    program.write_text(program.read_text() + never)
    await service.start(*SITES)
    assert await service.ask("CA", "alice?amount=100") == 100
    await service.all_state("alice", [100])
    shutil.copy(program, folder / "payments_1.py")
    program.write_text(program.read_text().replace("    return amount\n", "    return amount - 1\n"))
    assert b"machine_version" in (await service.check()).stderr
    await service.kill("CA")
    await service.start("CA")  # from the snapshot of a peer
    await service.all_state("alice", [100])


@pytest.mark.trio
async def test_a_site_that_waits_for_its_promotion_answers_503_and_ends_at_sigterm(service, folder):
    def status():
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{service.ports['VA']}/accounts/alice", timeout=WITHIN_S).close()
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except urllib.error.URLError:
            return None

    config = folder / "cluster.toml"
    config.write_text(f'cluster_id = "running"\n{config.read_text()}')
    service.monkeypatch.setenv("SITE", "VA")
    async with running(folder, "-m", "uvicorn", "service:app", "--port", str(service.ports["VA"])) as site:
        with trio.fail_after(WITHIN_S):
            while (code := await trio.to_thread.run_sync(status)) is None:
                assert site.process.returncode is None
                await trio.sleep(0.1)
            assert code == 503
            site.process.terminate()
            assert await site.process.wait() in (0, -signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.trio
async def test_the_service_keeps_its_events_through_kills_new_disks_and_a_restore(service, folder):
    config, account = folder / "cluster.toml", "a" * 4000
    config.write_text(config.read_text() + "[limits]\ncheckpoint_bytes = 65536\n")
    amounts = []

    async def pay(site):
        for _ in range(6):
            amounts.append(len(amounts) + 1)
            path = f"{account}?amount={amounts[-1]}&request=r{amounts[-1]}"
            assert await service.ask(site, path) == await service.ask("VA", path) == sum(amounts)
            assert await service.ask(site, f"{account}?amount=1&expected=0") == "412"

    async def succeeds(*words):
        done = await epaxos(folder, *words)
        assert done.code == 0, done.err
        return done.out

    def erase(site, *, projection):
        shutil.rmtree(folder / site)
        for file in folder.glob(f"{site}.db*") if projection else ():
            file.unlink()

    await service.start(*SITES)
    await pay("CA")
    for site in SITES:
        await service.kill(site)
    await service.start(*SITES)
    for site in SITES:
        await service.kill(site)
        erase(site, projection=site == "IR")
        await service.launch(site)
        await succeeds("members", "replace", site)
        await service.until(site, "nobody", lambda answer: answer is not None)
        await pay(site)
    await succeeds("backup", str(folder / "shop.backup"))
    assert await service.ask("CA", f"{account}?amount=1000") == sum(amounts) + 1000
    await service.all_state(account, [*amounts, 1000])

    for site in SITES:
        await service.kill(site)
        erase(site, projection=site == "IR")
    config.write_text(
        await succeeds("restore", str(folder / "shop.backup"), "--as", "CA", "--data", str(folder / "CA"))
    )
    await service.start(*SITES)
    await pay("IR")
    await service.all_state(account, amounts)
