"""The place of the replicas: the regions of a lab if this machine can have one, else its loopback."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from epaxos.bench.harness.cluster import ClusterSpec
from epaxos.runtime import system
from epaxos.topology import Matrix
from epaxos.topology.files import as_toml
from epaxos.topology.lab import Lab, LabError, bring_up, tear_down
from epaxos.topology.lab.lab import choose

NAME: Final = "bench"
"""Of the lab."""
RELAY: Final = "relay"
"""The back end of `--slow`."""
NO_LAB: Final = ("none", "virtual", RELAY)


def chosen(backend: str) -> str:
    """Return the back end to use. `auto` stands for the best available lab, or for `none` without one.

    Raises LabError if the named one is not available."""
    if backend in NO_LAB:
        return backend
    if backend != "auto":
        return choose(backend)
    try:
        return choose(backend) if system.IS_LINUX else "none"
    except LabError:
        return "none"


def in_words(backend: str) -> str:
    """Return the emulation of the links in words."""
    return {
        "virtual": "whole engines, simulated without processing time",
        "live": "an existing cluster on its own links",
        "none": "links delayed inside the replicas",
        RELAY: "links delayed by a relay",
    }.get(backend, f"links by {backend}")


def about_tcp(name: str = "") -> str:
    """Return a sentence that names a congestion control, by default that of the machine."""
    if not (name or system.IS_LINUX):
        return f"TCP's congestion control is that of {system.NAME}."
    name = name or Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text(encoding="ascii").strip()
    return f"TCP's congestion control is {name}."


def choose_tcp(lab: Lab, *, is_clean: bool) -> str:
    """Set the congestion control of a lab, and return a sentence that names it.

    With loss it can change a latency tenfold, so the machine's setting is the user's choice. Clean links get CUBIC, the
    default of Linux. BBR would hold back a busy link every ten seconds, to measure its round trip.
    """
    if is_clean:
        with suppress(LabError):  # the kernel may lack it
            lab.use_congestion_control("cubic")
            return about_tcp("cubic")
    return about_tcp()


@contextmanager
def place(matrix: Matrix, backend: str) -> Iterator[Lab | None]:
    """Run the lab of a back end for as long as the block lasts. Yields None if it has none. Raises LabError."""
    if backend in NO_LAB:
        yield None
        return
    lab = bring_up(matrix, name=NAME, backend=backend)
    try:
        yield lab
    finally:
        tear_down(NAME)


def written(matrix: Matrix, directory: Path) -> str:
    """Return the path of a new file with the matrix. The user's own may have holes among sites that were not chosen."""
    path = directory / "matrix.toml"
    path.write_text(as_toml(matrix), encoding="utf-8")
    return str(path)


def spec(
    matrix: Matrix, lab: Lab | None, directory: Path, *, protocol: str, leader: str | None, hot_key: str
) -> ClusterSpec:
    """Return a cluster with a replica at every site of the matrix, in the lab if there is one."""
    return ClusterSpec(
        names=matrix.sites,
        directory=directory,
        protocol=protocol,
        emulate=written(matrix, directory) if lab is None else None,
        watched=[hot_key],
        lab=lab,
        leader=leader,
    )
