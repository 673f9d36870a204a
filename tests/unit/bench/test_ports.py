"""Clusters that start at the same time on one machine get different ports."""

import json
import os
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from epaxos.bench.harness.ports import BLOCK_PORTS, free_ports
from epaxos.errors import EpaxosError
from tests.conftest import WITHIN_S

OTHER_PROCESS = """
import os
os.getpid = lambda: {pid}
from epaxos.bench.harness.ports import free_ports
print([port for _ in range(30) for port in free_ports(10)])
"""


def test_a_process_that_begins_its_search_at_the_same_place_gets_other_ports():
    mine = {port for _ in range(30) for port in free_ports(10)}
    line = [sys.executable, "-c", OTHER_PROCESS.format(pid=os.getpid())]
    theirs = set(json.loads(subprocess.check_output(line, timeout=WITHIN_S)))
    assert len(mine) == len(theirs) == 300
    assert not mine & theirs


def test_ports_are_consecutive_and_skip_one_that_is_in_use():
    free_ports(BLOCK_PORTS)  # This uses a block up, so that the next port begins one.
    (last,) = free_ports(1)
    with socket.socket() as listener:
        with suppress(OSError):  # Another program may use the port already.
            listener.bind(("127.0.0.1", last + 2))
        ports = free_ports(6)
    assert ports == list(range(ports[0], ports[0] + 6))
    assert last + 2 not in ports


def test_more_ports_than_a_block_has_are_refused():
    with pytest.raises(EpaxosError, match="use fewer replicas"):
        free_ports(BLOCK_PORTS + 1)
