"""The service of "Build a service" as real processes, through the faults and changes that it will meet."""

import itertools
import json
import shutil
import sqlite3
import sys
import urllib.error
import urllib.request
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime, timedelta

import pytest
import trio

from epaxos.bench.harness.ports import free_ports
from tests.conftest import WITHIN_S
from tests.support.processes import NAMES, epaxos as command, running

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

SECRETS = f'password = "word"\npeer_key = "{"k" * 32}"\n'
STATE = """
import epaxos, json, office
with epaxos.connect(office.BoxOffice, "cluster.toml") as handle:
    state = epaxos.state_of(office.BoxOffice, epaxos.replica_of(handle).snapshot(fresh=True).chunks)
print(json.dumps(sorted([each.guest, each.seat] for each in state.bookings.values() if each.held_until is None)))
"""


class Service:
    """Three replicas, and the workers and the projection of CA."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.sold = []
        self._stack = stack
        self._port = free_ports(1)[0]
        self._programs = {}
        self._seats = (f"S{number:04}" for number in itertools.count())

    async def start(self, *names):
        for name in names:
            words = {
                "projection": "projection.py",
                "workers": f"-m uvicorn --workers 4 --no-access-log --port {self._port} front:app",
            }.get(name, f"-m epaxos run office:BoxOffice {name} --data {name}")
            self._programs[name] = await self._stack.enter_async_context(running(self.folder, *words.split()))

    async def stop(self, name, *, kill=False):
        process = self._programs[name].process
        process.kill() if kill else process.terminate()
        with trio.fail_after(WITHIN_S):
            await process.wait()

    async def run(self, line):
        done = await command(self.folder, *line.split())
        assert done.code == 0, done
        return done.out

    async def ask(self, method, path):
        """Send a request until it has an answer, as a client does. Return that, or the code of an error."""

        def send():
            request = urllib.request.Request(f"http://127.0.0.1:{self._port}/{path}", method=method)
            try:
                with urllib.request.urlopen(request, timeout=WITHIN_S) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                with error:
                    return error.code
            except urllib.error.URLError:
                return 503

        with trio.fail_after(2 * WITHIN_S):
            while (answer := await trio.to_thread.run_sync(send)) in (503, 504):  # noqa: ASYNC110  # a client
                await trio.sleep(0.2)
        return answer

    async def sell(self, *, looks=True):
        for seat in itertools.islice(self._seats, 3):
            assert (await self.ask("PUT", f"holds/{seat}?guest=ann"))["held_until"]
            assert await self.ask("PUT", f"holds/{seat}?guest=bob") == 409
            sale = await self.ask("PUT", f"sales/{seat}?guest=ann")
            self.sold.append(sale["seat"])
            if looks:
                assert await self.ask("GET", "guests/ann") == self.sold

    async def check(self):
        """The projection has each acknowledged sale, and equals the state."""
        assert await self.ask("GET", "guests/ann") == self.sold
        state = await trio.run_process([sys.executable, "-c", STATE], cwd=self.folder, capture_stdout=True)
        with closing(sqlite3.connect(self.folder / "CA.db")) as db:
            assert [*map(list, db.execute("SELECT * FROM sold ORDER BY 1, 2"))] == json.loads(state.stdout)
        assert self._programs["projection"].process.returncode is None


async def test_projection_equals_the_state_through_kills_a_deploy_and_a_restore(
    repository, tmp_path, cluster_text, monkeypatch
):
    shutil.copytree(repository / "examples" / "boxoffice", tmp_path, dirs_exist_ok=True)
    (file := tmp_path / "cluster.toml").write_text(SECRETS + cluster_text(3, ports=free_ports(6)))
    monkeypatch.setenv("SITE", "CA")
    async with AsyncExitStack() as stack:
        service = Service(tmp_path, stack)
        await service.start(*NAMES, "projection", "workers")
        try:
            await service.sell()

            await service.stop("CA", kill=True)
            await service.sell()
            await service.start("CA")

            await service.stop("projection", kill=True)
            await service.sell(looks=False)
            await service.start("projection")
            await service.check()

            (source := tmp_path / "office.py").write_text(source.read_text().replace("minutes=10", "days=3650"))
            for name in NAMES:
                await service.run(f"health --without {name} --wait {WITHIN_S}")
                await service.stop(name)
                await service.start(name)
                await service.sell()
            await service.run(f"health --wait {WITHIN_S}")
            await service.check()
            until = (await service.ask("PUT", "holds/new?guest=cid"))["held_until"]
            assert datetime.fromisoformat(until) > datetime.now(UTC) + timedelta(days=1)

            await service.run(f"backup {tmp_path / 'backup'}")
            kept = [*service.sold]
            await service.sell()
            for name in NAMES:
                await service.stop(name, kill=True)
                shutil.rmtree(tmp_path / name)
            file.write_text(await service.run(f"restore {tmp_path / 'backup'} --as CA --data {tmp_path / 'CA'}"))
            await service.start(*NAMES)
            service.sold = kept
            await service.check()
            await service.sell()
            await service.check()
        finally:
            with trio.CancelScope(shield=True):
                await service.stop("workers")  # a kill would leave its four children
