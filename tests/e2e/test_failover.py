"""The clients of the page about Sentinel, as it configures them, while the replica of their site fails and returns.

The tests hold the times that the page promises, so they run alone. With `-s`, they print each client's time.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import redis
import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster
from epaxos.bench.harness.ports import free_ports
from epaxos.bench.harness.wan import open_wan
from tests.conftest import WITHIN_S
from tests.e2e.packages.process import ENVIRONMENTS
from tests.support.processes import GRYFF5, NAMES, NODE, needs_node
from tests.support.sentinels import SentinelCluster

PACKAGES: Final = ENVIRONMENTS / "redis-8" / "bin" / "python"
pytestmark = [
    *(pytest.mark.e2e, pytest.mark.alone, pytest.mark.trio, needs_node),
    pytest.mark.skipif(not PACKAGES.exists(), reason="`.ci/install packages redis-8` installs celery"),
]

PAGE: Final = (Path(__file__).parents[2] / "docs" / "how-to" / "fail-over.md").read_text()
OUTAGE_S: Final = int(os.environ.get("EPAXOS_OUTAGE_S", "90"))
"""The length of the outage that a worker must outlive. Without `sentinel = true`, celery exits within it."""
KILLED_S, FAILED_S, BACK_S = 5, 15, 20
"""The time to write elsewhere after `kill -9` or another failure, and to return. celery gets at least 15 s."""
USERS: Final = """
[[user]]
name = "shop"
role = "write"
password = "secret"
"""

PYTHON: Final = """
import time
while True:
    try:
        print({write}, flush=True)
    except Exception as error:
        print("error", repr(error), flush=True)
    time.sleep(0.2)
"""
JS: Final = """
for (;;) {{
  try {{
    console.log({write});
  }} catch (error) {{
    console.log("error", JSON.stringify(String(error)));
  }}
  await new Promise((resolve) => setTimeout(resolve, 200));
}}
"""
CELERY: Final = """
import celery
app = celery.Celery("jobs")
app.config_from_object(dict(globals()))

@app.task(name="where")
def where():
    return app.backend.client.client_info()["laddr"]
"""
LOOPS: Final = {
    "redis-py": PYTHON.format(write='kv.incr("sync"), kv.client_info()["laddr"]'),
    "asyncio": "import asyncio\nrun = asyncio.Runner().run\n"
    + PYTHON.format(write='run(kv.incr("asyncio")), run(kv.client_info())["laddr"]'),
    "django-redis": "from django.conf import settings\nsettings.configure(CACHES=CACHES)\n"
    "from django.core.cache import cache\nfrom django_redis import get_redis_connection as connection\n"
    + PYTHON.format(write='cache.incr("django", ignore_key_check=True), connection().client_info()["laddr"]'),
    "celery": CELERY + PYTHON.format(write="0, where.delay().get(timeout=5)"),
    "ioredis": JS.format(write='String(await kv.incr("io")), (await kv.client("INFO")).match(/laddr=(\\S+)/)[1]'),
    "node-redis": JS.format(write='String(await kv.incr("node")), (await kv.clientInfo()).laddr'),
}
"""Each client -> the program behind its configuration. It prints its count and its replica after each write."""
HANGING: Final = """
import os, sys, time
from epaxos.cli import main
from epaxos.storage import syncer
flag, sync = sys.argv[sys.argv.index("--data") + 1] + ".hangs", os.fdatasync
def hang(fd):
    while os.path.exists(flag):
        time.sleep(0.1)
    sync(fd)
os.fdatasync, syncer.Syncer.__init__.__kwdefaults__["worker"] = hang, syncer.PureWorker
main()
"""
"""`epaxos`, with a disk that hangs while the file NAME.hangs exists."""


class Sentinels(SentinelCluster):
    """`edit` changes the file of the replicas."""

    edit: Callable[[str], str] = str
    plain = ""
    """The name of the replica whose file lacks `sentinel = true`."""

    async def _config_text(self, site: str | None = None) -> str:
        return self.edit(await super()._config_text(site))

    async def launch(self, name: str, *options: str) -> None:
        spec = self.spec
        if name == self.plain:
            (folder := spec.directory / "plain").mkdir()
            (folder / "cluster.toml").write_text(await LocalCluster._config_text(self))
            self.spec = replace(spec, directory=folder)
        await super().launch(name, *options)
        self.spec = spec

    async def serves(self, *names: str) -> None:
        """Wait until these replicas, or all, are ready."""
        certificates = {"ssl": True, "ssl_ca_certs": str(self.spec.directory / "certs" / "ca.crt")}
        login: dict[str, Any] = {"username": "shop", "password": "secret", **certificates} if self.spec.tls else {}

        def is_ready(name: str) -> bool:
            with suppress(redis.RedisError), redis.Redis("127.0.0.1", self.port(name), retry=None, **login) as kv:
                return bool(kv.info("epaxos")["ready"])
            return False

        with trio.fail_after(WITHIN_S):
            for name in names or self.spec.names:
                while not await trio.to_thread.run_sync(is_ready, name):
                    self.check()
                    await trio.sleep(0.1)

    async def has_blocked(self, name: str) -> None:
        """Wait until a worker waits for tasks at this replica."""
        with trio.fail_after(WITHIN_S):
            while b"flags=b" not in await self.ask(name, "CLIENT", "LIST"):  # noqa: ASYNC110
                await trio.sleep(0.2)


def configuration(client: str, cluster: Sentinels, site: str, listed: Sequence[str]) -> str:
    """Return the block of the page for a client, with the addresses and the login of this cluster."""
    heading = "redis-py" if client == "asyncio" else client
    kind, text = re.findall(rf"### {heading}\n\n```(\w+)\n(.*?)```", PAGE, re.DOTALL)[0]
    addresses = [("127.0.0.1", cluster.port(name)) for name in sorted(listed, key=site.__eq__)]
    shown = addresses if kind == "python" else [list(each) for each in addresses]
    text = re.sub(r"\bCA\b", site, re.sub(r"replicas = \[.*\]", f"replicas = {shown}", text))
    if cluster.spec.tls:
        login = re.findall(rf"\| {'Python' if kind == 'python' else client} \| `(.*)` \|", PAGE)[0]
        text = text.replace("login = {}", f"login = {login}")
    return re.sub(r"redis\.(retry|sentinel) ", r"redis.asyncio.\1 ", text) if client == "asyncio" else text


class Clients:
    """The running programs of all clients, and what they have printed."""

    def __init__(self, cluster: Sentinels) -> None:
        self.cluster = cluster
        self.lines: dict[str, list[str]] = {client: [] for client in LOOPS}
        self.processes: dict[str, trio.Process] = {}
        self.late: list[str] = []

    @asynccontextmanager
    async def running(self, name: str, *words: str | Path) -> AsyncIterator[trio.Process]:
        """Run a program, and end it with all that it has started."""
        folder = self.cluster.spec.directory
        with (folder / f"{name}.log").open("wb") as log:
            process = self.processes[name] = await trio.lowlevel.open_process(
                words,
                cwd=folder,
                env=os.environ | {"NODE_PATH": str(NODE / "node_modules")},
                stdout=subprocess.PIPE if name in LOOPS else log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            with trio.CancelScope(shield=True):
                await process.wait()

    async def read(self, client: str) -> None:
        output, held = self.processes[client].stdout, b""
        assert output is not None
        async for data in output:
            *lines, held = (held + data).split(b"\n")
            self.lines[client] += (line.decode() for line in lines)

    async def write_at(self, names: str, after: str, within_s: float = 60, *, but: str = "") -> None:
        """Wait until each client has written at one of these replicas. Check that no write was applied twice."""
        ends = tuple(f":{self.cluster.port(name)}" for name in names.split())
        # The write of the next line may have gone to another replica than the one that the line names.
        seen = {client: len(lines) + 1 for client, lines in self.lines.items()}
        began_s, took = trio.current_time(), {but: 0.0} if but else {}
        with trio.move_on_after(within_s + 60):
            while len(took) < len(LOOPS):
                await trio.sleep(0.05)
                for name, process in self.processes.items():
                    assert process.poll() is None, (self.cluster.spec.directory / f"{name}.log").read_text()[-3000:]
                for client, lines in self.lines.items():
                    if client not in took and len(lines) > seen[client] and lines[-1].endswith(ends):
                        took[client] = trio.current_time() - began_s
        assert not {client: lines[-3:] for client, lines in self.lines.items() if client not in took}, after
        times = ", ".join(f"{client} {took[client]:.1f}" for client in LOOPS if client != but)
        print(f"\nseconds after {after}: {times}", end="", flush=True)
        bounds_s = dict.fromkeys(LOOPS, within_s) | {"celery": max(within_s, FAILED_S)}
        self.late += (f"{client} after {after}" for client in LOOPS if took[client] > bounds_s[client])
        for client, lines in self.lines.items():
            counts = [(at, int(line.split()[0])) for at, line in enumerate(lines, 1) if not line.startswith("error")]
            assert all(count <= attempts for attempts, count in counts), client


@asynccontextmanager
async def clients_of(
    spec: ClusterSpec, site: str = "CA", *, edit: Callable[[str], str] = str, plain: str = ""
) -> AsyncIterator[tuple[Sentinels, Clients]]:
    """Run a cluster, all clients of one site, and a worker of celery."""
    cluster = Sentinels(spec)
    cluster.edit, cluster.plain, clients = edit, plain, Clients(cluster)
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        stack.push_async_callback(cluster.stop)
        await cluster.start()
        await cluster.serves()
        listed = [name for name in spec.names if name != plain]
        for client, loop in LOOPS.items():
            text = configuration(client, cluster, site, listed)
            if client in ("ioredis", "node-redis"):
                words: list[str | Path] = ["node", "-e", f"(async () => {{{text}{loop}}})()"]
            else:
                words = [PACKAGES if client in ("django-redis", "celery") else sys.executable, "-c", text + loop]
            await stack.enter_async_context(clients.running(client, *words))
            nursery.start_soon(clients.read, client)
        (spec.directory / "jobs.py").write_text(configuration("celery", cluster, site, listed) + CELERY)
        worker = ("-m", "celery", "--app", "jobs", "worker", "--concurrency", "1", "--loglevel", "info")
        await stack.enter_async_context(clients.running("worker", PACKAGES, *worker))
        yield cluster, clients
        nursery.cancel_scope.cancel()
    assert not clients.late


def emulated(folder: Path, names: Sequence[str] = NAMES, **options: Any) -> ClusterSpec:
    """VA is the nearest to CA among the first three, and OR among all five."""
    return ClusterSpec(names=names, directory=folder, emulate="gryff5", **options)


async def kill_and_return(cluster: Sentinels, clients: Clients, stand_in: str) -> None:
    await clients.write_at("CA", "the start")
    await cluster.kill("CA")
    await clients.write_at(stand_in, "kill -9", KILLED_S)
    await cluster.launch("CA")
    await cluster.serves("CA")
    await clients.write_at("CA", "its return", BACK_S)


async def test_clients_leave_a_replica_that_dies_is_cut_off_or_hangs_and_return(tmp_path: Path) -> None:
    async with open_wan(GRYFF5, mbit_per_s=100) as wan:
        spec = ClusterSpec(names=NAMES, directory=tmp_path, wan=wan, program=(sys.executable, "-c", HANGING))
        async with clients_of(spec) as (cluster, clients):
            await kill_and_return(cluster, clients, "VA")
            await cluster.has_blocked("CA")
            links = [link for pair, link in wan.links.items() if "CA" in pair]
            for link in links:
                link.cut()
            await clients.write_at("VA", "a lost quorum", FAILED_S)
            for link in links:
                link.heal()
            await clients.write_at("CA", "its return", BACK_S)
            await cluster.has_blocked("CA")
            (tmp_path / "CA.hangs").touch()
            await clients.write_at("VA", "a hung disk", FAILED_S)
            (tmp_path / "CA.hangs").unlink()
            await clients.write_at("CA", "its return", BACK_S)
            await cluster.has_blocked("CA")
            with cluster.frozen("CA"):
                await clients.write_at("VA", "SIGSTOP", 2 * FAILED_S, but="celery")
            await clients.write_at("CA", "its return", BACK_S)


async def test_a_rolling_restart_leaves_clients_at_their_site(tmp_path: Path) -> None:
    async with clients_of(emulated(tmp_path)) as (cluster, clients):
        await clients.write_at("CA", "the start")
        for name in reversed(NAMES):
            await cluster.stop(name)
            await clients.write_at("VA IR" if name == "CA" else "CA", f"the stop of {name}")
            await cluster.launch(name)
            await cluster.serves(name)
        await clients.write_at("CA", "a rolling restart", BACK_S)
        await cluster.has_blocked("CA")


async def test_five_sites_with_tls_and_users(tmp_path: Path) -> None:
    spec = emulated(tmp_path, GRYFF5.sites, tls="all")
    async with clients_of(spec, edit=lambda text: text + USERS) as (cluster, clients):
        await kill_and_return(cluster, clients, "OR")


async def test_clients_of_a_read_replica_use_the_nearest_voter(tmp_path: Path) -> None:
    def edit(text: str) -> str:
        return text.replace('name = "OR"', 'name = "OR"\nread_replica = true')

    async with clients_of(emulated(tmp_path, (*NAMES, "OR")), "OR", edit=edit) as (cluster, clients):
        await kill_and_return(cluster, clients, "VA")


async def test_clients_follow_a_replaced_member_to_its_new_address(tmp_path: Path) -> None:
    async with clients_of(emulated(tmp_path)) as (cluster, clients):
        await clients.write_at("CA", "the start")
        await cluster.destroy("CA")
        await clients.write_at("VA", "kill -9", KILLED_S)
        cluster._client["CA"] = "127.0.0.1", free_ports(1)[0]
        (tmp_path / "cluster.toml").write_text(await cluster._config_text())
        await cluster.launch("CA", "--join")
        await cluster.administer("members", "replace", "CA")
        await clients.write_at("CA", "its replacement", BACK_S)


async def test_a_voter_without_sentinel_is_passed_over_since_it_would_keep_the_clients(tmp_path: Path) -> None:
    async with clients_of(emulated(tmp_path), plain="VA") as (cluster, clients):
        await kill_and_return(cluster, clients, "IR")


async def test_clients_outlive_a_site_that_flaps_ten_times(tmp_path: Path) -> None:
    async with clients_of(emulated(tmp_path)) as (cluster, clients):
        await clients.write_at("CA", "the start")
        for number in range(1, 11):
            await cluster.kill("CA")
            await clients.write_at("VA", f"kill {number}", KILLED_S)
            await cluster.launch("CA")
            await cluster.serves("CA")
        await clients.write_at("CA", "its last return", BACK_S)
        await cluster.has_blocked("CA")


async def test_a_worker_outlives_an_outage_of_the_whole_cluster(tmp_path: Path) -> None:
    async with clients_of(emulated(tmp_path)) as (cluster, clients), AsyncExitStack() as stack:
        (tmp_path / "plain.py").write_text(f'broker_url = "redis://127.0.0.1:{cluster.port("CA")}"' + CELERY)
        words = ("-m", "celery", "--app", "plain", "worker", "--concurrency", "1", "--queues", "plain", "-n", "plain")
        await stack.enter_async_context(clients.running("plain", PACKAGES, *words))
        await clients.write_at("CA", "the start")
        await cluster.kill("VA")
        await cluster.kill("IR")
        await trio.sleep(OUTAGE_S / 2)
        await cluster.kill("CA")
        await cluster.launch("CA")
        await trio.sleep(OUTAGE_S / 2)
        await cluster.launch("VA")
        await cluster.serves("CA", "VA")
        await clients.write_at("CA", f"an outage of {OUTAGE_S} s")
