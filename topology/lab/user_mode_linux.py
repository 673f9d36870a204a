"""A separate machine: a user-mode Linux, which is a whole kernel that runs as an ordinary process.

Its root is the file system of this machine, so installed programs run there, and files that it writes are here. It has
its own network and processes. Its kernel has `tc netem`, which this machine's may lack. It has one processor, and a
system call takes 15 to 65 microseconds. So it can measure latencies of tens of milliseconds, but not throughput.

The processes of a machine end with the process that started it.
"""

import selectors
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import epaxos
from epaxos.errors import ConfigError, EpaxosError
from epaxos.runtime import system
from epaxos.runtime.unix import os, signal
from epaxos.topology.lab.namespaces import prompt

KERNEL: Final = "linux.uml"
PACKAGE: Final = "user-mode-linux"
MEMORY: Final = "1500M"
"""The size of the memory. Its file on this machine is sparse and grows with the use."""
HERE: Final = Path(epaxos.__file__).resolve().parents[1]
"""The checkout, or the folder that contains the installed package."""
_SYSTEM_PATH: Final = "/usr/sbin:/usr/bin:/sbin:/bin"
_HEARD_BYTES: Final = 2_000
_MODULES: Final = ("drivers/net/veth", "drivers/net/tun", "net/sched/sch_netem", "net/sched/sch_tbf")

_INIT: Final = """#!/bin/sh
export PYTHONPATH={modules} PYTHONDONTWRITEBYTECODE=1 HOME=/root PATH={path}
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /run
mkdir -p /dev/shm && mount -t tmpfs tmpfs /dev/shm
ip link set lo up
cd {here}
"""

_RUN: Final = """
for module in {modules}; do insmod "/usr/lib/uml/modules/$(uname -r)/kernel/$module.ko"; done
mkfifo /run/out /run/err
stty -opost </dev/ttyS0
stty -opost </dev/ttyS1
cat </run/out >/dev/ttyS0 &
cat </run/err >/dev/ttyS1 &
exec 3>/run/out 4>/run/err
cd {here}
{command} >{out} 2>{err} 3>&- 4>&- </dev/null
echo $? >{code}
exec 3>&- 4>&-
wait
echo o >/proc/sysrq-trigger
sleep 60
"""


class MachineError(EpaxosError):
    """The machine did not boot, or stopped by itself. The message has its last output."""


def check() -> None:
    """Raise ConfigError if a program is missing. The message says what to install."""
    if shutil.which(KERNEL) is None:
        raise ConfigError(f"{KERNEL} not found: on Debian, apt-get install {PACKAGE}")
    system.demand("a machine in user mode")
    if os.geteuid() != 0:
        raise ConfigError("a user-mode Linux needs root, so that all its processes end when it is killed")


def _path() -> str:
    """Return the PATH of a machine."""
    return ":".join([str(Path(sys.executable).parent), os.environ.get("PATH", ""), _SYSTEM_PATH])


def write_init(path: Path, lines: str) -> None:
    """Write the init script of a machine: the set-up of every machine, then these lines of the shell."""
    head = _INIT.format(
        modules=shlex.quote(os.pathsep.join(each for each in sys.path if each)),
        path=shlex.quote(_path()),
        here=shlex.quote(str(HERE)),
    )
    path.write_text(head + lines, encoding="utf-8")
    path.chmod(0o755)


def start(init: Path, *options: str, real_time: bool = False, **channels: Any) -> subprocess.Popen[bytes]:
    """Boot a machine. `options` go to the kernel and `channels` to Popen.

    With `real_time` the machine has priority over all other processes, so that its clocks are not late. It ends with
    the thread that calls this. To end it, kill the group of the process.
    """
    words = [KERNEL, "root=/dev/root", "rootfstype=hostfs", "rw", f"mem={MEMORY}", "quiet", "loglevel=0"]
    words += [f"init={init}", f"uml_dir={init.parent}", "con=null", *options]
    # The kernel starts processes that outlive it when it is killed. So it runs in a namespace whose first process is a
    # shell that ends with the kernel. A namespace ends with its first process.
    words = ["unshare", "--pid", "--fork", "--kill-child", "sh", "-c", '"$@"; exit', "sh", *words]
    # A system call there is an exchange between two processes here. It is three times as fast on one processor.
    one = str(max(os.sched_getaffinity(0)))
    words = ["setpriv", "--pdeathsig", "KILL", "taskset", "--cpu-list", one, *words]
    # The memory is a file, which must not be on a disk, even if temporary files are.
    env = {name: value for name, value in os.environ.items() if name not in ("TMPDIR", "TMP", "TEMP")}
    with prompt() if real_time else nullcontext():
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, start_new_session=True, env=env, **channels)


def cut(process: subprocess.Popen[bytes]) -> None:
    """Cut the power: every process of the machine ends at once."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def run(command: Sequence[str]) -> int:
    """Run a command in a separate machine, from the current directory. Return its exit code.

    Its output goes to that of this process. Raises ConfigError without user-mode Linux or kmod, and MachineError.
    """
    check()
    if shutil.which("insmod", path=_path()) is None:
        raise ConfigError("insmod not found, so the machine could not load netem: on Debian, apt-get install kmod")
    with TemporaryDirectory(prefix="epaxos-machine-") as name:
        directory = Path(name)
        code, heard = directory / "code", directory / "console"
        write_init(directory / "init", _run_lines(command, code))
        with heard.open("wb") as console:
            process = start(
                directory / "init",
                f"con0=null,fd:{console.fileno()}",
                *("ssl0=null,fd:1", "ssl1=null,fd:2"),
                real_time=True,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                pass_fds=(console.fileno(),),
            )
        with process:
            try:
                _relay(process)
            finally:
                cut(process)
        if not code.exists():
            last = heard.read_bytes()[-_HEARD_BYTES:].decode(errors="replace").strip()
            raise MachineError(f"the machine stopped before the command had ended\n{last}".rstrip())
        return int(code.read_text(encoding="ascii"))


def _run_lines(command: Sequence[str], code: Path) -> str:
    """Return the lines of the shell that run the command and power off.

    The command writes to a terminal if this process does."""
    return _RUN.format(
        modules=" ".join(_MODULES),
        here=shlex.quote(str(Path.cwd())),
        command=shlex.join(command),
        out="/dev/ttyS0" if sys.stdout.isatty() else "&3",
        err="/dev/ttyS1" if sys.stderr.isatty() else "&4",
        code=shlex.quote(str(code)),
    )


def _relay(process: subprocess.Popen[bytes]) -> None:
    """Copy the output of the machine until its end."""
    with selectors.DefaultSelector() as selector:
        for source, target in ((process.stdout, sys.stdout), (process.stderr, sys.stderr)):
            assert source is not None
            selector.register(source, selectors.EVENT_READ, target)
        while selector.get_map():
            for key, _ in selector.select():
                data = os.read(key.fd, 1 << 16)
                if not data:
                    selector.unregister(key.fileobj)
                    continue
                key.data.buffer.write(data)
                key.data.buffer.flush()
