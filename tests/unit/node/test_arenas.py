"""The first arenas of a replica's process lie on huge pages. Each test has a process, since that cannot be undone."""

import subprocess
import sys
from pathlib import Path

import pytest

from epaxos.cli import py_use_huge_pages
from epaxos.runtime import accel
from tests.conftest import WITHIN_S

PROGRAM = """
import re, sys
from epaxos import cli
from epaxos.runtime import accel

def marked():
    regions = re.findall(r"(?ms)^(\\w+)-(\\w+) .*?^VmFlags: ([^\\n]*)", open("/proc/self/smaps").read())
    return [(int(start, 16), int(end, 16)) for start, end, flags in regions if "hg" in flags.split()]

def pages(regions):
    return {page for start, end in regions for page in range(start, end, 4096)}

before = marked()
for _ in range(2):
    accel.choose("arenas", "use_huge_pages", cli.py_use_huge_pages)()
after = marked()
for _ in range(2):  # beyond the reserve, back to the system, and again
    values = [b"%100d" % number for number in range(250_000)]
    assert list(map(int, values)) == list(range(250_000))
    del values
left, reserved = pages(marked()) - pages(before), pages(after) - pages(before)
if sys.version_info >= (3, 15):  # it asks for huge pages for its own arenas too
    left &= reserved
print(4 * len(reserved), 4 * len(left))
"""


@pytest.mark.parametrize("version", ["pure", "compiled"])
def test_only_the_first_arenas_get_huge_pages_and_they_go_back(version: str) -> None:
    if version == "compiled" and accel.choose("arenas", "use_huge_pages", py_use_huge_pages) is py_use_huge_pages:
        pytest.skip("there is one version")
    command = ["env", f"EPAXOS_PURE={int(version == 'pure')}", sys.executable, "-c", PROGRAM]
    reserved_kb, left_kb = map(int, subprocess.check_output(command, timeout=WITHIN_S).split())
    has_huge_pages = version == "compiled" and Path("/sys/kernel/mm/transparent_hugepage").exists()
    assert reserved_kb == 16_384 * has_huge_pages and left_kb <= reserved_kb // 2
