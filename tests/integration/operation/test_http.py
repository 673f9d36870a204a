"""The HTTP port of an embedded replica, over real sockets."""

import http.client
import io
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from epaxos import Config, ConfigError, EpaxosError, Replica, VersionedMachine, open_replica
from epaxos.node.embedding.foreign import SyncReplica
from epaxos.node.embedding.opening import PlainLog
from epaxos.node.monitor import server, web_pages
from epaxos.node.monitor.public import HIDDEN
from epaxos.node.monitor.subject import CONNECTIONS_MAX
from epaxos.node.observe.health import AWAITS_CODE
from epaxos.node.observe.logger import Log
from tests.conftest import WITHIN_S

ALONE = 'cluster = "test"\n[[replica]]\nname = "CA"\npeer = "127.0.0.1:0"\nclient = "127.0.0.1:0"\n'


class Site:
    """One replica with an HTTP port, and its event log."""

    replica: SyncReplica

    def __init__(self, data: Path) -> None:
        self.data = data
        self.said = io.StringIO()

    def open(self, machine=PlainLog, tables=""):
        config = Config.parse(f'{ALONE}http = "127.0.0.1:0"\n{tables}')
        return open_replica(config, "CA", machine, data=self.data, log=Log("CA", out=self.said))

    def events(self, name: str) -> list[dict]:
        return [each for each in map(json.loads, self.said.getvalue().splitlines()) if each["event"] == name]

    @property
    def address(self) -> tuple[str, int]:
        return "127.0.0.1", self.events("http_listening")[-1]["port"]

    def get(self, path: str, method: str = "GET") -> tuple[int, str]:
        with closing(http.client.HTTPConnection(*self.address, timeout=WITHIN_S)) as connection:
            connection.request(method, path)
            with connection.getresponse() as response:
                return response.status, response.read().decode()

    def send(self, request: bytes) -> bytes:
        with socket.create_connection(self.address, WITHIN_S) as connection:
            connection.sendall(request)
            return connection.recv(4096)


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_pages, "ANSWER_S", WITHIN_S)
    monkeypatch.setattr(server, "REQUEST_S", WITHIN_S)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    with site.open() as site.replica:
        site.replica.append(b"entry")
        yield site
    assert "epaxos-http" not in [thread.name for thread in threading.enumerate()]


def test_the_pages(site: Site) -> None:
    assert site.get("/livez") == site.get("/readyz?verbose") == site.get("/readyz", "OPTIONS") == (200, "ok\n")
    assert site.get("http://ca:9400/livez") == site.get("HTTP://[::1]/readyz?a=/b") == (200, "ok\n")
    assert site.send(b"HEAD /readyz HTTP/1.0\r\n\r\n").endswith(b"\r\n\r\n")
    assert json.loads(site.get("/status")[1]).keys() == site.replica.status().keys()
    families = {family.name: family for family in text_string_to_metric_families(site.get("/metrics")[1])}
    assert families["epaxos_executed_commands"].samples[0].value == 1
    assert site.get("/")[0] == 404


def test_pages_hide_every_text_that_may_quote_a_command_or_an_exception(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    quoted, status = "KeyError('4111-1111')", site.replica.status()
    status |= dict.fromkeys(("damage", "directory_failure", "a_new_field"), quoted)
    status |= {"code_defects": [quoted], "ready": False, "not_ready_reason": f"{AWAITS_CODE}a deploy: {quoted}"}
    status["checkpoints"]["snapshot_failure"] = status["scrub"]["failure"] = quoted
    monkeypatch.setattr(Replica, "status", lambda self: status)
    assert site.get("/readyz") == (503, f"it waits for a deploy: {HIDDEN}\n")
    assert "4111" not in site.get("/status")[1] + site.get("/metrics")[1]
    assert json.loads(site.get("/status")[1])["code_defects"] == [HIDDEN]


def test_pages_name_no_observed_key_and_no_prefix_of_local_reads(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.open(tables='[observe]\nkeys = ["card:a", "card:b"]') as replica:
        replica.append(b"entry", key=b"card:b")
        replica.local_reads("card:")
        assert "card:b" in replica.prometheus()
        status, metrics = site.get("/status")[1], site.get("/metrics")[1]
        assert "card:" not in status + metrics
        counts = replica.status()["watched"]
        assert json.loads(status)["watched"] == {"1": counts["card:a"], "2": counts["card:b"]}
        assert json.loads(status)["local_reads"]["prefixes"][0]["holders"] == ["CA"]
        assert f'epaxos_watched_commands_total{{key="2",path="fast"}} {counts["card:b"]["fast"]}\n' in metrics
        assert HIDDEN not in metrics


def test_pages_show_that_save_has_failed_but_not_its_exception(tmp_path: Path) -> None:
    class Cards(VersionedMachine):
        def apply(self, command: bytes) -> bytes:
            return b""

        def save(self) -> list[bytes]:
            raise KeyError("4111-1111")

        def load(self, chunks: Iterable[bytes]) -> None:
            raise NotImplementedError

    site = Site(tmp_path)
    with site.open(Cards) as replica:
        replica.propose(b"4111-1111")
        assert HIDDEN not in site.get("/status")[1]
        with pytest.raises(EpaxosError):
            replica.snapshot(fresh=True)
        assert "4111" in replica.status()["checkpoints"]["snapshot_failure"]
        assert json.loads(site.get("/status")[1])["checkpoints"]["snapshot_failure"] == HIDDEN
        assert not [page for page in ("/readyz", "/status", "/metrics") if "4111" in site.get(page)[1]]


@pytest.mark.parametrize(
    ("sent", "code", "cause"),
    [
        (b"\x16\x03\x01\x02\x00\x01", 400, "without TLS"),
        (b"AUTH hunter2\r\n\r\n", 400, "not a valid request"),
        (b"GET /livez HTTP/1.0\r\nA: ".ljust(server.REQUEST_BYTES_MAX + 1, b"a"), 431, "more than 16384 bytes"),
        (b"POST /status HTTP/1.0\r\nContent-Length: 99999999999\r\n\r\n", 405, "use GET"),
        (b"CONNECT a:1 HTTP/1.0\r\n\r\n", 405, "use GET"),
    ],
    ids=["tls", "redis", "large", "post", "connect"],
)
def test_a_bad_request_is_refused_and_logged_once(site: Site, sent: bytes, code: int, cause: str) -> None:
    for _ in range(2):
        assert site.send(sent).startswith(b"HTTP/1.1 %d " % code)
    assert site.get("/readyz")[0] == 200
    (event,) = site.events("http_refused")
    assert cause in event["text"]
    assert "hunter2" not in site.said.getvalue()


def test_a_request_that_never_ends_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REQUEST_S", 0.05)
    assert site.send(b"GET /livez HTTP/1.1\r\n").startswith(b"HTTP/1.1 408 ")
    site.replica.barrier()
    assert "no complete request" in site.events("http_refused")[0]["text"]


def test_idle_connections_do_not_lock_a_probe_out(site: Site) -> None:
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(site.address, WITHIN_S)) for _ in range(CONNECTIONS_MAX)]
        assert site.get("/readyz")[0] == 200
        assert idle[0].recv(1) == b""


def test_a_page_that_raises_ends_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replica, "_prometheus_of", lambda self, status: 1 / 0)
    assert (site.get("/metrics")[0], site.get("/readyz")[0]) == (500, 200)
    assert site.events("http_failed")[0]["text"] == "ZeroDivisionError"


def test_a_blocked_replica_is_live_and_not_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_pages, "ANSWER_S", 0.05)
    site, seen = Site(tmp_path), []

    class Probing(PlainLog):
        def apply(self, command: bytes) -> bytes:
            with ThreadPoolExecutor() as pool:  # the replica's thread waits here
                seen.append([*pool.map(site.get, ("/livez", "/readyz", "/metrics"))])
            return b""

    with site.open(Probing) as replica:
        replica.append(b"entry")
        replica.barrier()
        replica.barrier()
    with site.open(Probing):
        pass
    for (live, ready, metrics), why in zip(seen, ("busy", "starting"), strict=True):
        assert (live[0], ready[0]) == (200, 503)
        assert why in ready[1]
        assert metrics[1].endswith("\nepaxos_ready 0\n")


def test_the_port_needs_an_address_of_its_own() -> None:
    with pytest.raises(ConfigError, match=r"cluster.toml:7: .*http.*another address"):
        Config.parse(ALONE + 'client_listen = "0.0.0.0:1"\nhttp = "0.0.0.0:1"')


def test_a_replica_without_the_port_imports_no_library_for_it(tmp_path: Path) -> None:
    code = f"""import sys, epaxos
with epaxos.open_replica(epaxos.Config.parse({ALONE!r}), "CA", data=sys.argv[1], admin=True) as replica:
    replica.status()
assert not {{"h11", "prometheus_client", "rich"}} & set(sys.modules)"""
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True, timeout=WITHIN_S)
