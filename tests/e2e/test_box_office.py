"""The service of "Build a service" as real processes, with a ledger of its answers and charges through its faults."""

import itertools
import json
import re
import shutil
import signal
import sqlite3
import sys
import urllib.error
import urllib.request
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from http.client import HTTPException

import pytest
import trio

from epaxos.bench.harness.ports import free_ports
from tests.conftest import WITHIN_S
from tests.support.processes import NAMES, epaxos as command, running

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

SECRETS = f'password = "word"\npeer_key = "{"k" * 32}"\n'
SITES = "CA", "VA"
"""Those with workers, a clerk and a projection."""
STATE = """
import dataclasses, epaxos, json, office
with epaxos.connect(office.BoxOffice, "cluster.toml") as handle:
    state, _, _ = next(epaxos.project(handle, after=""))
print(json.dumps(sorted(map(dataclasses.astuple, state.orders.values()))))
"""


class Relay:
    """The way of the peers to one replica."""

    def __init__(self, port):
        self._port = port
        self._is_cut = False
        self._scopes = set()

    async def serve(self, stream):
        async def carry(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await target.send_all(data)
            nursery.cancel_scope.cancel()

        if not self._is_cut:
            with suppress(OSError):
                async with await trio.open_tcp_stream("127.0.0.1", self._port) as other, trio.open_nursery() as nursery:
                    self._scopes.add(nursery.cancel_scope)
                    nursery.start_soon(carry, stream, other)
                    nursery.start_soon(carry, other, stream)

    def cut(self, is_cut=True):
        self._is_cut = is_cut
        while is_cut and self._scopes:
            self._scopes.pop().cancel()


class Service:
    """Three replicas, a provider, and the other programs of two sites."""

    def __init__(self, folder, stack, monkeypatch):
        self.folder = folder
        self.answers = {}
        """The first answer to each request, by its path and its key."""
        self.bought = {}
        """order -> its seat, for each purchase that a guest was told of."""
        self.charges = Counter()
        self.failures = 0
        self.programs = {}
        self._stack = stack
        self._monkeypatch = monkeypatch
        self._ports = dict(zip((*SITES, "provider"), free_ports(3), strict=True))
        self._numbers = itertools.count()
        monkeypatch.setenv("PROVIDER", f"http://127.0.0.1:{self._ports['provider']}")

    async def start(self, *names):
        for name in names:
            site, _, kind = name.rpartition(" ")
            uvicorn = f"-m uvicorn --no-access-log --port {self._ports.get(site or name)}"
            words = {
                "projection": "projection.py",
                "clerk": "clerk.py",
                "workers": f"{uvicorn} front:app",
                "provider": f"{uvicorn} provider:app",
            }.get(kind, f"-m epaxos run office:BoxOffice {name} --data {name}")
            self._monkeypatch.setenv("SITE", site)
            self.programs[name] = await self._stack.enter_async_context(running(self.folder, *words.split()))

    async def stop(self, *names, kill=True):
        for process in (self.programs[name].process for name in names):
            assert process.poll() is None, names
            process.kill() if kill else process.terminate()
            with trio.fail_after(WITHIN_S):
                await process.wait()

    async def run(self, line):
        done = await command(self.folder, *line.split())
        assert done.code == 0, done
        return done.out

    async def ask(self, method, path, key="", sites=SITES):
        """Send a request to these sites in turn until it has an answer, as a client does."""

        def send(site):
            url = f"http://127.0.0.1:{self._ports[site]}/{path}"
            request = urllib.request.Request(url, headers={"Idempotency-Key": key}, method=method)
            try:
                with urllib.request.urlopen(request, timeout=3) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                with error:
                    return error.code
            except OSError, HTTPException:
                return 503

        with trio.fail_after(2 * WITHIN_S):
            turns = itertools.cycle(sites)
            while (answer := await trio.to_thread.run_sync(send, next(turns))) in (503, 504):
                self.failures += 1
                await trio.sleep(0.2)
        return answer

    async def put(self, path, key, sites=SITES):
        answer = await self.ask("PUT", path, key, sites)
        assert self.answers.setdefault((path, key), answer) == answer, "a repeat has another answer"
        return answer

    async def hold(self, guest="ann"):
        seat = f"S{next(self._numbers)}"
        order = await self.put(f"holds/{seat}?guest={guest}", seat, SITES[:: 1 if int(seat[1:]) % 2 else -1])
        assert order["status"] == "held"
        return order

    async def buy(self, order):
        seat = order["seat"]
        assert await self.put(f"sales/{seat}?guest=ann", seat) == order | {"status": "paying"}
        self.bought[order["id"]] = seat

    async def sell(self):
        order = await self.hold()
        assert await self.put(f"holds/{order['seat']}?guest=bob", order["seat"]) == 409
        await self.buy(order)

    async def until(self, is_true):
        with trio.fail_after(2 * WITHIN_S):
            while not is_true():  # noqa: ASYNC110  # other processes
                await trio.sleep(0.05)

    async def sells(self):
        before = len(self.bought)
        await self.until(lambda: len(self.bought) >= before + 3)

    @asynccontextmanager
    async def with_guests(self):
        async def come():
            while not is_over:
                await self.sell()
                await trio.sleep(0.3)

        is_over = False
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(come)
            await self.sells()
            yield
            await self.sells()
            is_over = True

    async def statuses(self, guest, wanted):
        """Wait until the report of each site has a guest's orders as wanted."""
        with trio.fail_after(2 * WITHIN_S):
            for site in SITES:
                while not wanted(await self._report(guest, site)):  # noqa: ASYNC110  # a client
                    await trio.sleep(0.2)

    async def _report(self, guest, site):
        return {each["id"]: each["status"] for each in await self.ask("GET", f"guests/{guest}", sites=[site])}

    async def read_charges(self):
        printed = b""
        async for data in self.programs["provider"].process.stdout:
            printed += data
            self.charges = Counter(re.findall(r"charged (\S+)\n", printed.decode()))

    async def check(self, lost=()):
        """Each purchase has one charge, each repeat its first answer, and each table equals the state."""
        await self.statuses("ann", lambda found: "paying" not in found.values())
        await self.until(lambda: self.charges.keys() >= self.bought.keys())
        assert self.charges == Counter({*self.bought, *lost})
        for path, key in [*self.answers]:
            await self.put(path, key, SITES[::-1])
        assert await self.ask("PUT", "holds/other?guest=ann", "S0") == 422
        done = await trio.run_process([sys.executable, "-c", STATE], cwd=self.folder, capture_stdout=True)
        state = json.loads(done.stdout)
        assert {order: seat for order, _, seat, status in state if status == "sold"} == self.bought
        assert len({seat for _, _, seat, _ in state}) == len(state), "a request has run twice"
        for site in SITES:
            await self._report("ann", site)
            with closing(sqlite3.connect(self.folder / f"{site}.db")) as db:
                assert [*map(list, db.execute("SELECT * FROM orders ORDER BY id"))] == state
        assert [name for name, each in self.programs.items() if each.process.poll() is not None] == []


async def kill_each_kind(service):
    async with service.with_guests():
        for name in "CA", "CA workers", "CA projection":
            await service.stop(name)
            await service.sells()
            await service.start(name)
        provider = service.programs["provider"].process
        provider.send_signal(signal.SIGSTOP)  # so that the clerks die between a charge and its `settle`
        await service.sells()
        await service.stop("CA clerk", "VA clerk")
        provider.send_signal(signal.SIGCONT)
        await service.start("CA clerk", "VA clerk")


async def partition(service, relays):
    await service.run(f"health --wait {WITHIN_S}")
    async with service.with_guests():
        relays["CA"].cut()
        await service.sells()
        relays["VA"].cut()
        before = service.failures
        await service.until(lambda: service.failures >= before + 3)
        for relay in relays.values():
            relay.cut(False)


async def deploy(service):
    """The clerks, the workers and the projections keep the old class."""
    text = (source := service.folder / "office.py").read_text()
    text = text.replace("delay_s=HOLD_S)", "delay_s=1 if guest == 'cid' else HOLD_S); self.holds += 1")
    source.write_text(text.replace("        self.tasks = ", "        self.holds = 0\n        self.tasks = "))
    async with service.with_guests():
        for name in NAMES:
            await service.run(f"health --without {name} --wait {WITHIN_S}")
            await service.stop(name, kill=False)
            await service.start(name)
        await service.run(f"health --wait {WITHIN_S}")
    order = await service.hold("cid")
    await service.statuses("cid", lambda found: found == {order["id"]: "expired"})


async def restore(service):
    """Return the order that was charged, and then lost."""
    folder = service.folder
    held = await service.hold()
    await service.run(f"backup {folder / 'backup'}")
    answers = dict(service.answers)
    await service.buy(held)
    await service.buy(lost := await service.hold())
    await service.statuses("ann", lambda found: found[held["id"]] == found[lost["id"]] == "sold")
    await service.stop(*NAMES)
    for name in NAMES:
        shutil.rmtree(folder / name)
    restored = await service.run(f"restore {folder / 'backup'} --as CA --data {folder / 'CA'}")
    (folder / "cluster.toml").write_text(restored)
    await service.start(*NAMES)
    service.answers = answers
    del service.bought[lost["id"]]
    await service.buy(held)  # its guest asks again, and pays once
    await service.sell()
    return lost["id"]


async def test_box_office_keeps_its_ledger_through_kills_a_partition_a_deploy_and_a_restore(
    repository, tmp_path, cluster_text, monkeypatch
):
    def behind_a_relay(found):
        port = next(ports)
        relays[NAMES[len(relays)]] = relay = Relay(port)
        nursery.start_soon(partial(trio.serve_tcp, relay.serve, int(found[1]), host="127.0.0.1"))
        return f'{found[0]}\npeer_listen = "127.0.0.1:{port}"'

    shutil.copytree(repository / "examples" / "boxoffice", tmp_path, dirs_exist_ok=True)
    ports, relays = iter(free_ports(9)), {}
    text = cluster_text(3, ports=[*itertools.islice(ports, 6)])
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        (tmp_path / "cluster.toml").write_text(SECRETS + re.sub(r'peer = "127\.0\.0\.1:(\d+)"', behind_a_relay, text))
        service = Service(tmp_path, stack, monkeypatch)
        others = (f"{site} {kind}" for site in SITES for kind in ("projection", "clerk", "workers"))
        await service.start(*NAMES, "provider", *others)
        nursery.start_soon(service.read_charges)
        await kill_each_kind(service)
        await partition(service, relays)
        await deploy(service)
        await service.check()
        await service.check([await restore(service)])
        print(f"{len(service.answers)} requests, {service.failures} retries, {len(service.bought)} sales")
        nursery.cancel_scope.cancel()
