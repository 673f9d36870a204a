"""The pages about TLS and users, on real processes."""

import shlex
import shutil
import subprocess
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos.bench.experiments import peers
from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import status
from epaxos.cli.app import run
from epaxos.node.config.security import TlsConfig
from epaxos.node.security.certificates import load
from epaxos.node.security.tls import RENEW_EVERY_S
from epaxos.runtime.terminal.console import Console
from tests.conftest import WITHIN_S, ClusterText
from tests.e2e.pages import Typed, blocks, other_ports, type_into_a_shell
from tests.support.processes import NODE, needs_node

pytestmark = pytest.mark.e2e

NATIVE = """
import asyncio, epaxos
async def main():
    async with epaxos.AsyncioClient("cluster.toml", "VA") as store:
        await store.set("long", bytes(900_000))
asyncio.run(main())
with epaxos.SyncClient("cluster.toml", "IR") as store:
    assert store.get("long") == bytes(900_000)
    (greeting,) = {store.get("greeting") for _ in range(100)}  # enough for the client to read in this thread
    print(greeting)
"""


@needs_node
def test_five_commands_start_a_cluster_that_all_clients_reach(repository: Path, tmp_path: Path) -> None:
    page = {block.kind: block for block in blocks(repository / "docs" / "how-to" / "use-tls.md")}
    start = Typed.of(page["console"]).commands
    assert len(start) <= 5
    start[0] += " --peers 7401 --clients 6401"
    reads = [f"python -c {shlex.quote(program)}" for program in (page["python"].text, NATIVE)]
    reads.append(f"NODE_PATH={NODE}/node_modules node -e {shlex.quote(page['js'].text)}")
    url = "rediss://localhost:6401?ssl_ca_certs=certs/ca.crt"
    reads.append(f"epaxos get greeting --at IR --endpoint '{url}'")
    reads.append("kill -HUP $(jobs -p); epaxos get greeting")
    moved = other_ports([7401, 6401], count=3)
    lines = [*start, *reads, "redis-cli -p 6401 get greeting; kill $(jobs -p); wait"]
    with closing(
        type_into_a_shell([Typed([moved(e)], "", False) for e in lines], tmp_path, within_s=WITHIN_S)
    ) as shown:
        *texts, plain = shown
    assert [text.strip("b'\n") for text in texts[len(start) - 1 :]] == ["OK", *["hello"] * len(reads)], texts
    assert "takes only TLS" in plain


def test_the_command_line_at_an_embedded_replica(
    repository: Path,
    tmp_path: Path,
    cluster_text: ClusterText,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    users = blocks(repository / "docs" / "how-to" / "add-users.md")[0].text
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_PASSWORD", "sesame-1")
    Path("ops.password").write_text("sesame-2\n")
    Path("cluster.toml").write_text(cluster_text(1, ports=free_ports(2), extra=f'[tls]\nclients = "mutual"\n{users}'))
    assert run(["certs", "new"]) == 0
    with epaxos.open_replica("cluster.toml", "CA", data="CA", admin=True):
        for line, code, text in (
            (f"status --user shop --json --wait {WITHIN_S}", 0, "mutual"),
            ("status", 1, "--user"),
            ("status --wait 0.01", 1, "s: CA: NOAUTH"),
            ("health", 1, "unknown: cannot log in; CA: NOAUTH"),
            ("health --user ops --set tls.ca=absent", 1, "unknown: "),
            ("top --user opps", 1, "CA       unknown"),
            ("status --user ops --set login.password=sesame-1", 1, "WRONGPASS"),
            ("status --user ops --set tls.clients=off", 1, "takes only TLS"),
            ("finish-upgrade --user shop", 1, "needs the role admin"),
            ("finish-upgrade --user ops", 0, "cluster version"),
        ):
            found, shown = run(line.split()), "".join(capsys.readouterr())
            assert found == code and text in shown and "sesame" not in shown, (line, shown)


@pytest.mark.slow
@pytest.mark.trio
async def test_no_command_fails_on_the_way_to_tls_and_to_a_new_ca(tmp_path: Path) -> None:
    names, file, counts = ("CA", "VA", "IR"), tmp_path / "cluster.toml", Counter[str]()

    async def count(config: epaxos.Config, name: str, key: str, enough: trio.Event) -> None:
        async with epaxos.Client(config, name) as kv:
            while not enough.is_set():
                counts[key] += 1
                assert await kv.incr(key) == counts[key]
                await kv.incr("shared")
                await trio.sleep(0.05)

    def start_clients(kind: str) -> trio.Event:
        enough = trio.Event()
        for name in names:
            clients.start_soon(count, epaxos.Config.load(file), name, f"{kind} {name}", enough)
        return enough

    async def restart_all() -> None:
        for name in names:
            await cluster.stop(name)
            await cluster.launch(name)
            assert await status.wait(epaxos.Config.load(file), Console(True), WITHIN_S, at=None) == 0

    def logged(name: str, text: str) -> int:
        return sum(text in str(event) for event in cluster.events(name))

    async with local_cluster(ClusterSpec(names=names, directory=tmp_path)) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        plain = file.read_text()
        async with trio.open_nursery() as clients:
            enough = start_clients("plain")
            assert run(["certs", "new", "--config", str(file)]) == 0
            file.write_text(f'{plain}\n[tls]\npeers = "optional"\nclients = "optional"\n')
            await restart_all()
            enough.set()
        async with trio.open_nursery() as clients:
            file.write_text(f'{plain}\n[tls]\nclients = "mutual"\n')
            enough = start_clients("tls")
            await restart_all()
            for step, command in enumerate(("new-ca", "renew", "drop-old-ca"), 1):
                assert run(["certs", command, "--config", str(file)]) == 0
                with trio.fail_after(WITHIN_S):
                    while any(logged(name, "tls_reloaded") < step for name in names):
                        cluster.check()
                        await trio.sleep(0.2)
            await trio.sleep(3 * RENEW_EVERY_S)  # the load goes on while connections are made anew
            enough.set()
        for name in names:
            assert logged(name, "calling again") and not logged(name, "tls_reload_failed")
            async with epaxos.Client(epaxos.Config.load(file).only(name)) as kv:
                assert int(await kv.get("shared")) == counts.total() > len(counts) == 6
    print(f"{2 * counts.total()} commands, none failed")


@pytest.mark.skipif(not shutil.which("openssl"), reason="it needs the program openssl")
def test_certificates_of_another_ca_with_an_intermediate(tmp_path: Path) -> None:
    def make(name: str, options: str = "") -> str:
        line = (
            f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
        )
        subprocess.run(line.split(), cwd=tmp_path, check=True, capture_output=True)
        return (tmp_path / f"{name}.crt").read_text()

    make("ca")
    middle = make("middle", "-CA ca.crt -CAkey ca.key")
    own = "-CA middle.crt -CAkey middle.key -addext subjectAltName=URI:epaxos://shop/VA -addext extendedKeyUsage="
    (tmp_path / "replica-VA.crt").write_text(make("replica-VA", own + "serverAuth,clientAuth") + middle)
    for trusted in ("ca.crt", "middle.crt"):
        assert load(TlsConfig(dir=tmp_path, ca=trusted), "shop", "VA").authorities == 1
    (tmp_path / "replica-VA.crt").write_text(make("replica-VA", own + "serverAuth") + middle)
    with pytest.raises(epaxos.ConfigError, match="certificate purpose"):
        load(TlsConfig(dir=tmp_path), "shop", "VA")


def test_bench_peers_compares_tls_with_plain() -> None:
    few = (peers.Load(title="few", clients=2, window=3),)
    options = peers.PeersOptions(systems=("epaxos",), tls=True, replicas=(1,), runs=1, seconds=0.3, loads=few)
    result = trio.run(peers.run_peers, options)
    assert [row.errors for row in result.rows] == [{}] * 3
    assert "TLS for all: few" in peers.as_table(result)
