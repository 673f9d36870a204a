"""The origin of figures: machine, load, versions and commit."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Final

from epaxos._version import VERSION

_PACKAGES: Final = ("trio", "cbor2", "lmdb", "hiredis")


def machine_words() -> str:
    """Return the machine of the results and its load before the start, which costs milliseconds."""
    cpus = f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f} before the start"
    return f"{platform.system()} {platform.machine()}, {cpus}, Python {platform.python_version()}, epaxos {VERSION}"


def provenance() -> dict[str, Any]:
    """Return the machine, the commit, the versions and the time as plain values."""
    from epaxos import accel

    return {
        "machine": machine_words(),
        "processor": _processor(),
        "kernel": platform.release(),
        "cpus": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "python": platform.python_version(),
        "epaxos": VERSION,
        "twins": accel.summary(),
        "commit": _commit(),
        "packages": {name: _version_of(name) for name in _PACKAGES},
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
    }


def _processor() -> str:
    with suppress(OSError):
        if found := re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8")):
            return found[1]
    return platform.machine()


def _version_of(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "absent"


def source_words(where: dict[str, Any]) -> str:
    """Return the commit of a `provenance`, or the version of an installed package, in words."""
    return f"commit {where['commit']}" if where["commit"] else f"version {where['epaxos']}"


def _commit() -> str | None:
    """Return the commit of this package's own checkout, with a + if files differ from it, or None without one."""
    root = Path(__file__).resolve().parents[2]
    if not (root / ".git").exists():
        return None  # git itself would go on to the repository that the environment lies in
    args = ["git", f"--git-dir={root / '.git'}", f"--work-tree={root}"]
    args += ["describe", "--always", "--dirty=+", "--abbrev=12", "--exclude=*"]
    try:
        done = subprocess.run(args, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return None
    return done.stdout.strip() or None
