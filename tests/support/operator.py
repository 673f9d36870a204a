"""An operator who runs the commands of the manual against real replicas."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from epaxos.cli import config_new
from epaxos.node.config import Config
from tests.conftest import WITHIN_S
from tests.e2e.pages import other_ports

PAGES = Path(__file__).parents[2] / "docs" / "how-to"


class Operator:
    """Types commands in a folder. Absolute paths and addresses become those of the test."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.file = folder / "cluster.toml"
        self.moved = other_ports([7401, 6401], count=6)
        self.replicas: dict[str, subprocess.Popen[str]] = {}
        """By data directory."""
        self._stack = stack

    def configure(self, *names: str) -> Config:
        self.file.write_text(self.moved(config_new.text(names, cluster="shop", peers=7401, clients=6401)))
        return Config.load(self.file)

    def found(self, *names: str) -> None:
        self.configure(*names)
        for name in names:
            self.type(f"epaxos replica {name} --data {name}")
        self.type(f"epaxos status --wait {WITHIN_S}")

    def spawn(self, line: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            ["bash", "-c", f"exec {line}"],
            cwd=self.folder,
            env={**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._stack.callback(self._stack.enter_context(process).kill)
        return process

    def type(self, line: str, exit_code: int = 0) -> str:
        line = line.replace("/var/lib/epaxos/", "")
        if line.startswith("epaxos replica"):
            data = line.split()[-1]
            (self.folder / f"{data}.log").write_text("")
            self.replicas[data] = self.spawn(f"{line} 2>{data}.log")
            self.logged(data, "serving")
            return ""
        process = self.spawn(line)
        shown = process.communicate(timeout=WITHIN_S)[0]
        assert process.returncode == exit_code, f"{line}\n{shown}"
        return shown

    def logged(self, data: str, event: str) -> None:
        log = self.folder / f"{data}.log"
        until(lambda: f'"{event}"' in log.read_text() or self.replicas[data].poll() is not None)
        assert self.replicas[data].poll() is None, log.read_text()

    def follow(self, page: str, heading: str) -> str:
        """Do what a section says, and return the output."""
        section = (PAGES / page).read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
        shown = ""
        for kind, block in re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL):
            if kind == "toml":
                local = re.sub(r"10\.0\.(\d)\.1:(\d)\d+", lambda m: f"127.0.0.1:{m[2]}40{int(m[1]) + 1}", block)
                self.file.write_text(self.file.read_text() + self.moved(local))
            else:
                shown += "".join(self.type(line.strip()) for line in block.strip().splitlines())
        return shown

    def kill(self, data: str) -> None:
        self.replicas[data].kill()
        self.replicas[data].wait()


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WITHIN_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
