"""The emulation by a router in user space, with a TUN device for each region. It is for kernels without netem.

The router is a separate process that delays packets. On SIGHUP it reads changed links, and on SIGTERM it ends. It also
ends when its lab is taken down.
"""

import os
import select
import subprocess
import sys
from pathlib import Path
from time import monotonic, sleep

from epaxos.runtime.terminal.pidfd import pidfd_open, pidfd_send_signal
from epaxos.runtime.unix import signal
from epaxos.topology.lab.namespaces import LabError, batch
from epaxos.topology.lab.state import State, down_command, title

READY = b"ready\n"
_ROUTER = "epaxos.topology.lab.router"
_READY_WITHIN_S = 10.0
_LOOK_S = 0.001


def available() -> bool:
    """True if TUN devices can be created."""
    return os.access("/dev/net/tun", os.R_OK | os.W_OK)


def start(state: State) -> None:
    """Create the namespaces, and start the router, which creates the devices. Raises LabError."""
    batch("ip", [f"netns add {state.namespace(site)}" for site in state.sites])
    process = subprocess.Popen(
        [sys.executable, "-m", _ROUTER, state.name],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None and process.stderr is not None
    with process.stdout, process.stderr:
        readable, _, _ = select.select([process.stdout], [], [], _READY_WITHIN_S)
        if not readable or process.stdout.readline() != READY:
            process.kill()
            raise LabError(f"the router did not start: {process.stderr.read().decode(errors='replace').strip()}")
    process.returncode = 0  # do not wait for it: the router ends with its lab


def apply(state: State) -> None:
    """Make the router read the state again, and wait until it has. Raises LabError if there is no router."""
    pid = router_pid(state)
    if pid is None:
        raise LabError(_broken(state, "is gone"))
    os.kill(pid, signal.SIGHUP)
    until_s = monotonic() + _READY_WITHIN_S
    while (written := state.router()) is not None and written[1] < state.revision:
        if monotonic() > until_s:
            raise LabError(_broken(state, "does not follow"))
        sleep(_LOOK_S)


def why_broken(state: State) -> str:
    """Return the error of a lab whose router has died, or an empty text."""
    return _broken(state, "is gone") if state.backend == "tun" and router_pid(state) is None else ""


def _broken(state: State, how: str) -> str:
    return f"the router of {title(state.name)} {how}: run `{down_command(state.name)}`, and bring the lab up again"


def stop(state: State) -> None:
    """End the router and wait for its end."""
    pid = router_pid(state)
    if pid is None:
        return
    descriptor = pidfd_open(pid)
    try:
        pidfd_send_signal(descriptor, signal.SIGKILL)
        select.select([descriptor], [], [], _READY_WITHIN_S)
    except ProcessLookupError:
        return
    finally:
        os.close(descriptor)


def router_pid(state: State) -> int | None:
    """Return the process id of the lab's router, or None if it does not run."""
    written = state.router()
    if written is None:
        return None
    pid = written[0]
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except FileNotFoundError, ProcessLookupError:
        return None
    return pid if _ROUTER.encode() in words and state.name.encode() in words else None
