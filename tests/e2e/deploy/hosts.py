"""Stand-ins for containers: network namespaces on one bridge, with host names of their own and no way out."""

import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest
import yaml

from epaxos.topology.lab.namespaces import batch, delete_all, socket_in
from tests.conftest import WITHIN_S

DEPLOY: Final = Path(__file__).resolve().parents[3] / "deploy"
COMPOSE: Final = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text())["services"]
NETEM: Final = yaml.safe_load((DEPLOY / "compose" / "netem.yaml").read_text())["services"]
MANIFESTS: Final = {
    (each["kind"], each["metadata"]["name"]): each
    for path in (DEPLOY / "kubernetes").glob("*.yaml")
    for each in yaml.safe_load_all(path.read_text())
}
ENTRYPOINT: Final = json.loads(re.findall("^ENTRYPOINT (.*)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)[0])
ENVIRONMENT: Final = re.findall("^ENV ((?!PATH).*)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
(UNIT_COMMAND,) = (
    line.removeprefix("ExecStart=/opt/epaxos/bin/")
    for line in (DEPLOY / "epaxos@.service").read_text().splitlines()
    if line.startswith("ExecStart=")
)
IN_NAMESPACES: Final = [
    pytest.mark.e2e,
    pytest.mark.netns,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]
OUTSIDE: Final = "outside"
"""The host with the bridge, where clients and monitors run."""

_CONFINE: Final = """
mount --bind "$0/hosts" /etc/hosts
mount --bind "$0/resolv.conf" /etc/resolv.conf
mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf
exec setpriv --pdeathsig KILL "$@"
"""
_POWERLESS: Final = ("setpriv", "--no-new-privs", "--bounding-set", "-all")


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


def recipe(heading: str, block: int = 0) -> list[str]:
    """Return the lines of a shell block under a heading of deploy.md."""
    section = (DEPLOY.parent / "docs" / "how-to" / "deploy.md").read_text().partition(f"## {heading}\n")[2]
    return section.split("```sh\n")[block + 1].partition("```")[0].splitlines()


def pod_of(manifest: dict) -> dict | None:
    """Return the specification of the pods of a manifest, if it has any."""
    spec = manifest["spec"]
    inner = spec.get("jobTemplate") or spec.get("template")
    return pod_of(inner) if inner else spec if "containers" in spec else None


def first_process(box: subprocess.Popen[str]) -> int:
    """Return our number for process 1 of the PID namespace that `unshare --pid --fork` makes."""

    def find() -> bool:
        with suppress(FileNotFoundError, ProcessLookupError):  # the mounts before it are children too
            children = Path(f"/proc/{box.pid}/task/{box.pid}/children").read_text().split()
            statuses = {int(child): Path(f"/proc/{child}/status").read_text() for child in children}
            found.extend(child for child, status in statuses.items() if re.search(r"\nNSpid:\t.*\t1\n", status))
        return bool(found)

    found: list[int] = []
    until(find)
    return found[0]


def until(condition: Callable[[], object]) -> None:
    """Poll another program, which may not listen yet."""
    deadline_s = time.monotonic() + WITHIN_S
    while time.monotonic() < deadline_s:
        with suppress(ConnectionError):
            if condition():
                return
        time.sleep(0.2)
    raise TimeoutError


class Hosts:
    """`folder` stands for `/etc/epaxos` of all hosts, and `folder/HOST` for `/var/lib/epaxos` of one."""

    def __init__(self, folder: Path, names: Sequence[str], stack: ExitStack) -> None:
        self.folder = folder
        self.addresses: Mapping[str, str] = {name: f"172.28.74.{11 + at}" for at, name in enumerate(names)}
        self._stack = stack
        stack.callback(delete_all, self.namespace(""))
        batch("ip", [f"netns add {self.namespace(name)}" for name in (OUTSIDE, *names)])
        self.ip(OUTSIDE, "link add name eth0 type bridge")
        for at, name in enumerate(names):
            pair = f"link add name port{at} type veth peer name eth0 netns {self.namespace(name)}"
            self.ip(OUTSIDE, pair, f"link set port{at} master eth0 up")
        for name, address in {OUTSIDE: "172.28.74.1", **self.addresses}.items():
            self.ip(name, f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up")
        (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        self.publish(*names)

    def namespace(self, host: str) -> str:
        return f"deploy{os.getpid()}-{host}"

    def ip(self, host: str, *lines: str) -> None:
        batch("ip", lines, namespace=self.namespace(host))

    def publish(self, *names: str) -> None:
        """Let only these names resolve."""
        (self.folder / "hosts").write_text("".join(f"{self.addresses[name]} {name}\n" for name in names))

    def start(self, host: str, *words: str, **channels) -> subprocess.Popen[str]:
        """Start a command line without any capability."""
        line = [word.replace("/etc/epaxos", ".").replace("/var/lib/epaxos", host) for word in words]
        return self.spawn(host, line, **channels)

    def spawn(self, host: str, words: Sequence[str], box: Sequence[str] = (), **channels) -> subprocess.Popen[str]:
        """Start a command line with its paths as they are. `box` is a prefix that still has all capabilities."""
        process = subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                self.namespace(host),
                "sh",
                "-ec",
                _CONFINE,
                self.folder,
                *box,
                *_POWERLESS,
                *words,
            ],
            cwd=self.folder,
            env={"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
            text=True,
            **channels,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def run(self, host: str, *words: str) -> str:
        """Return the output of a command line, which must succeed."""
        process = self.start(host, *words, stdout=subprocess.PIPE)
        said = process.communicate(timeout=WITHIN_S)[0]
        assert process.returncode == 0, said
        return said

    def connect(self, host: str, port: int):
        """Connect from outside."""
        with ExitStack() as on_error:
            connection = on_error.enter_context(socket_in(self.namespace(OUTSIDE)))
            connection.settimeout(WITHIN_S)
            connection.connect(("127.0.0.1" if host == OUTSIDE else self.addresses[host], port))
            on_error.pop_all()
        return connection

    def get(self, host: str, port: int, path: str) -> tuple[int, str]:
        with closing(http.client.HTTPConnection(host)) as connection:
            connection.sock = self.connect(host, port)
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status, response.read().decode()

    def wait_ready(self) -> None:
        until(lambda: all(self.get(host, 9400, "/readyz")[0] == 200 for host in self.addresses))


@contextmanager
def open_hosts(folder: Path, *names: str) -> Iterator[Hosts]:
    with ExitStack() as stack:
        yield Hosts(folder, names, stack)
