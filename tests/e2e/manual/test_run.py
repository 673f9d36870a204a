"""The shell examples, run by bash. Addresses, absolute paths and the name of the lab become those of the test."""

import os
import re
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

from epaxos.cli import config_new
from epaxos.node.config import Config
from epaxos.node.security.authority import Authority
from epaxos.topology.lab import tear_down
from tests.conftest import WITHIN_S
from tests.e2e.manual.examples import EXAMPLES, NOT_RUN, ROOT, matches, of_page, smaller
from tests.e2e.pages import blocks, other_ports

pytestmark = pytest.mark.e2e

WRITING: Final = ROOT / "tests/search/scenarios/writing.md"
SITES: Final = ("CA", "VA", "IR")
IN_A_LAB: Final = "epaxos topology (up|exec|status|measure|set|partition|heal|down)"
WITH_A_DIRECTORY: Final = "epaxos (replica|inspect)"
ENDLESS: Final = {
    "epaxos replica": b"listening",
    "epaxos run ": b"serving",
    "epaxos watch": b"all keys",
    "epaxos status.* --watch": b"executed",
    "redis-server": b"Ready to accept",
}
"""Commands that run until they are interrupted -> the output that shows that they work."""

BUSY_MACHINE: Final = r"\d ms instead of \d"
"""`demo --check` and `topology measure` fail if a link is slower than its matrix. The example is still right."""

RUN: Final = [example for example in EXAMPLES if not matches(NOT_RUN, example)]


@contextmanager
def running(line: str, folder: Path) -> Iterator[None]:
    """Run a line to its successful end or, if it is endless, until the block ends."""
    line = re.sub(r"(?<=[ >=])/(?!dev/null)(\w+/)+", "./", line).removesuffix(" &")
    sign = next((text for pattern, text in ENDLESS.items() if re.search(pattern, line)), None)
    with subprocess.Popen(
        ["bash", "-ec", f"exec {line}" if sign else line],
        cwd=folder,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as process:
        try:
            if sign:
                wait_for(sign, process)
                yield
                process.terminate()
                process.communicate(timeout=WITHIN_S)
            else:
                shown = process.communicate(timeout=WITHIN_S)[0].decode()
                assert process.returncode == 0 or re.search(BUSY_MACHINE, shown), f"{line}\n{shown}"
                yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def wait_for(sign: bytes, process: subprocess.Popen[bytes]) -> None:
    assert process.stdout is not None
    shown = b""
    while sign not in shown:
        assert select.select([process.stdout], [], [], WITHIN_S)[0], (process.args, shown)
        more = os.read(process.stdout.fileno(), 4096)
        assert more, (process.args, shown)
        shown += more


def run(line: str, folder: Path) -> None:
    with running(line, folder):
        pass


def configure(folder: Path) -> None:
    text = config_new.text(SITES, cluster="shop", peers=7401, clients=6401)
    (folder / "cluster.toml").write_text(other_ports([7401, 6401], count=len(SITES))(text))


def first_block(page: str, kind: str) -> str:
    return next(block.text for block in blocks(ROOT / "docs" / page) if block.kind == kind)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder with the files that examples name. The cluster of its `cluster.toml` is running."""
    folder, data = tmp_path_factory.mktemp("files"), tmp_path_factory.mktemp("data")
    (folder / "mine.toml").write_text(first_block("reference/topology.md", "toml"))
    (folder / "mine.csv").write_text(first_block("reference/topology.md", "csv"))
    (folder / "trace.csv").write_text(first_block("how-to/compare.md", "csv"))
    (folder / "crossing.txt").write_text(blocks(WRITING)[0].text)
    (folder / "backup.sh").write_text('#!/bin/sh\n[ "$*" = --full ] && [ "$EPAXOS_TOKEN" -gt 0 ]\n')
    (folder / "backup.sh").chmod(0o755)
    (folder / "tests").symlink_to(ROOT / "tests")
    run(smaller("epaxos scenario --rewrite crossing.txt && epaxos bench compare --out result"), folder)
    configure(data)
    shutil.copy(data / "cluster.toml", folder)
    with ExitStack() as stack:
        for site in SITES:
            stack.enter_context(running(f"epaxos replica {site} --data {site}", data))
        run(f"epaxos status --wait {WITHIN_S}", folder)
        yield folder


@pytest.mark.parametrize("example", [each for each in RUN if not matches([IN_A_LAB, WITH_A_DIRECTORY], each)])
def test_an_example_succeeds(example: str, files: Path, tmp_path: Path) -> None:
    shutil.copytree(files, tmp_path, symlinks=True, dirs_exist_ok=True)
    for name in re.findall(r"[\w-]+\.json", example):
        shutil.copy(files / "result", tmp_path / name)
    if example.startswith("epaxos run "):
        configure(tmp_path)  # the ports of the running cluster are taken
    if re.match(r"epaxos certs (?!new( |$))", example):
        Authority(Config.load(tmp_path / "cluster.toml", ["tls.dir=certs"])).create(days=1)
    port = Config.load(files / "cluster.toml").replica("CA").client.port
    example = example.replace("10.0.0.1:6379", f"127.0.0.1:{port}") if "--endpoint" in example else example
    run(re.sub(r"redis-cli( -[hp] \S+)*", f"redis-cli -e -h 127.0.0.1 -p {port}", smaller(example)), tmp_path)


def test_the_examples_with_a_data_directory_succeed(tmp_path: Path) -> None:
    configure(tmp_path)
    for example in sorted(RUN, key=lambda each: not each.startswith("epaxos replica")):
        if matches([WITH_A_DIRECTORY], example):
            run(example, tmp_path)


def test_the_page_about_scenarios_shows_the_real_output(files: Path) -> None:
    assert blocks(WRITING)[1].text in (files / "crossing.txt").read_text()


@pytest.mark.netns
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_the_examples_in_a_lab_succeed(tmp_path: Path) -> None:
    name, page = f"manual{os.getpid()}", "how-to/emulate-regions.md"
    (tmp_path / "cluster.toml").write_text(config_new.text(("CA=10.77.0.1",), cluster="lab", peers=7400, clients=6400))
    lines = [each for each in [*of_page(ROOT / "docs" / page), *RUN] if matches([IN_A_LAB], each)]
    with ExitStack() as stack:
        stack.callback(tear_down, name)
        for line in sorted(dict.fromkeys(each.removesuffix(" &") for each in lines), key=lambda each: " down" in each):
            line = re.sub(IN_A_LAB, rf"\g<0> --name {name}", line).replace("redis-cli", "redis-cli -e")
            stack.enter_context(running(line, tmp_path))
