"""One module holds all that depends on the operating system. mypy finds the names that another system lacks."""

import errno
import os
import re

import pytest

from epaxos.errors import StorageError
from epaxos.runtime import system
from epaxos.storage import directory
from tests.support.modules import MODULES, imports

pytestmark = pytest.mark.thorough

ASKS = re.compile(r"sys\.platform|os\.name\b|platform\.system\(\) [!=i]")
DEPENDS = re.compile(
    r"^ *(import|from) (fcntl|termios|tty|resource|msvcrt|_winapi|pwd|grp|pty)\b|runtime\.unix import|unused-ignore\]"
    r"""|["']/proc\b|\bos\.(open|fsync)\(""",
    re.MULTILINE,
)
"""What mypy would not find. On Windows `os.open` translates line ends, and on macOS `os.fsync` is not durable."""
TOOLS = (
    *("epaxos.topology.lab.", "epaxos.runtime.terminal.pidfd", "epaxos.bench.", "tests.search.operations."),
    *("epaxos.cli.lock", "epaxos.runtime.terminal.process_group", "epaxos.cli.top", "epaxos.runtime.device_clock"),
)
"""They run only on some systems, and `system.demand` refuses the others."""
OPTIONAL = ("epaxos.node.health.heap", "epaxos.node.peers.tcp_network")
"""They read files of Linux, and do without."""


def matching(pattern):
    return {name for name, path in MODULES.items() if pattern.search(path.read_text(encoding="utf-8"))}


def test_only_one_module_depends_on_the_system():
    assert matching(ASKS) == {"epaxos.runtime.system", "epaxos.runtime.unix", "epaxos.cli.top"}
    assert {name for name in matching(DEPENDS) if not name.startswith((*TOOLS, *OPTIONAL))} == {"epaxos.runtime.system"}
    assert "epaxos.runtime.system" in imports()["epaxos.net.loop"]


def test_a_wakeup_descriptor_is_readable_from_wake_until_clear():
    wakeup = system.WakeupFd()
    for _ in range(2):
        assert not system.wait_ready(wakeup.fd, within_s=0)
        wakeup.wake()
        wakeup.wake()
        assert system.wait_ready(wakeup.fd)
        wakeup.clear()
    with pytest.raises(BlockingIOError):
        wakeup.clear()
    wakeup.close()


@pytest.mark.parametrize("number, advice", [(errno.EINVAL, "a local disk"), (errno.EROFS, "is mounted")])
def test_a_file_system_that_lacks_a_call_gets_its_own_advice(tmp_path, number, advice):
    with pytest.raises(StorageError, match=advice), directory._explained(tmp_path):
        raise OSError(number, os.strerror(number))
