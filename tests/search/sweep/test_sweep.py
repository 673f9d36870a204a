"""A fault at each system call of a real data directory. `rounds.py` is the sweep, and `pytest -s` shows its counts."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.watchdog import note_progress


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
@pytest.mark.parametrize(
    ("seed", "times"), [(1, 1), pytest.param(1, 2, marks=pytest.mark.slow), pytest.param(2, 20, marks=pytest.mark.long)]
)
def test_no_fault_of_the_disk_loses_an_acknowledged_write(seed, times, tmp_path, repository):
    library = tmp_path / "intercept.so"
    subprocess.run(
        ["cc", "-O1", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("intercept.c")], check=True
    )
    command = [sys.executable, "-m", "tests.search.sweep.rounds", tmp_path / "disk", str(seed), str(times)]
    environment = os.environ | {"LD_PRELOAD": str(library)}
    with subprocess.Popen(command, cwd=repository, env=environment, stdout=subprocess.PIPE) as sweep:
        while output := sweep.stdout.read1():  # a dot for each round, so that a slow sweep does not count as hung
            note_progress()
            print(output.decode(), end="")
    assert sweep.returncode == 0
