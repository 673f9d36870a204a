"""Makes Python on Linux lack what it lacks on macOS. Put this folder on PYTHONPATH.

It finds missing names and paths. It cannot show how kqueue, F_FULLFSYNC or APFS behave.
"""

import asyncio  # noqa: F401  # like the other unused ones, it chooses its backend when it is imported
import builtins
import errno
import fcntl
import io
import multiprocessing
import os
import platform
import select
import selectors
import shutil  # noqa: F401
import socket
import sys
import sysconfig
import tempfile
import types

import trio

ABSENT = {
    os: (
        *("eventfd", "EFD_", "fdatasync", "O_DIRECT$", "O_TMPFILE", "O_PATH", "pipe2", "pidfd_", "posix_fa", "memfd_"),
        *("sched_getaff", "sched_setaff", "sched_setsch", "sched_getsch", "splice", "copy_file_range"),
    ),
    select: ("epoll", "EPOLL"),
    socket: ("TCP_KEEPIDLE", "TCP_CORK", "TCP_QUICKACK", "TCP_USER_TIMEOUT", "TCP_CONGESTION", "SO_PEERCRED"),
}


def without_proc(function):
    def call(path=".", *args, **kwargs):
        if isinstance(path, str | os.PathLike) and f"{path}/".startswith(("/proc/", "/sys/")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return function(path, *args, **kwargs)

    return call


def control(fd, command, *args, real=fcntl.fcntl):
    return os.fsync(fd) if command == fcntl.F_FULLFSYNC else real(fd, command, *args)


def sendfile(*_):
    raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))


sysconfig.get_config_vars()
trio._core._io_epoll.select = selectors.select = types.SimpleNamespace(**vars(select))  # it stands in for kqueue
trio._subprocess.can_try_pidfd_open = False
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, beginnings in ABSENT.items():
    for name in [each for each in vars(module) if f"{each}$".startswith(beginnings)]:
        delattr(module, name)
builtins.open = io.open = without_proc(io.open)
for name in ("open", "stat", "listdir", "scandir"):
    setattr(os, name, without_proc(getattr(os, name)))
fcntl.F_FULLFSYNC, fcntl.fcntl, os.sendfile = 51, control, sendfile
multiprocessing.set_start_method("spawn")
tempfile._O_TMPFILE_WORKS = False
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)  # for `urllib`
sys.platform, platform.system = "darwin", lambda: "Darwin"
os.environ["EPAXOS_PURE"] = "1"
