"""A site as the nemesis sees it: a host, a disk, and the process of `program.py` that runs on them."""

import json
import math
import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from tests.compat.releases import ROOT
from tests.search.nemesis.ledger import ERRORS, demand
from tests.search.nemesis.network import SOURCE_HOSTS

NO_REPLY = "NoReply"


@dataclass(eq=False)
class Failed(Exception):
    """The error of a call. Its `kind` is one of `ERRORS`, or `NO_REPLY`."""

    kind: str
    text: str = ""
    reason: str = ""
    first: str | None = None
    may_have_applied: bool | None = None


class Site:
    def __init__(self, cluster, name, addresses, **options):
        self._cluster, self.name, self.addresses, self.options = cluster, name, addresses, options
        self.source, self.version, self.runtime = cluster.source, cluster.version, next(cluster.runtimes)
        self.process, self.is_open = None, False
        self.lock = trio.Lock()
        """Held during a start or a stop, since the operator and a fault may both want one."""
        self.new_disk()

    @property
    def is_current(self):
        """True if the site runs the code of this checkout, and not a release."""
        return self.source == ROOT

    def new_disk(self):
        self.data = f"{self.name}-{next(self._cluster.tickets)}"

    async def start(self):
        """Start the process, unless it runs or the site has left the cluster."""
        async with self.lock:
            if self.process is None and self._cluster.sites.get(self.name) is self:
                with trio.CancelScope(shield=True):
                    await self._cluster.nursery.start(self._run)

    async def stop(self, number=signal.SIGKILL):
        async with self.lock:
            self.send_signal(number)
            self.send_signal(signal.SIGCONT)
            process, self.process, self.is_open = self.process, None, False
            if process is not None:
                await _end_of(process)

    def send_signal(self, number):
        if self.process is not None:
            self.process.send_signal(number)

    async def call(self, method, wait_s=15, process=None, **arguments):
        """Call a method of `Service`, only in that `process` if one is given. Raises Failed."""
        await trio.lowlevel.checkpoint()
        if not self.is_open or process not in (None, self.process):
            raise Failed(NO_REPLY)
        ticket, result, error = next(self._cluster.tickets), None, {"kind": NO_REPLY}
        self._calls[ticket], replies = trio.open_memory_channel(1)
        self._requests.send_nowait(json.dumps([ticket, method, arguments]).encode() + b"\n")
        with trio.move_on_after(wait_s), suppress(trio.EndOfChannel):
            result, error = await replies.receive()
        if error or method in ("write", "session"):
            self._cluster.record(self.data, method, arguments, error or result)
        if error:
            demand(error["kind"] in (*ERRORS, NO_REPLY), f"{self.data}: {method} {arguments} raised {error}")
            raise Failed(**error)
        return result

    async def insist(self, method, **arguments):
        """Repeat a call until it has a result."""
        while True:
            try:
                return await self.call(method, **arguments)
            except Failed as error:
                demand(error.kind != "LogTruncated", f"{self.data} lacks entries: {error.text}")
            await trio.sleep(0.5)

    async def _run(self, task_status):
        cluster, data = self._cluster, self.data
        cluster.write_file(f"{data}.toml")
        spec = [self.name, SOURCE_HOSTS[self.name], data, self.version, self.runtime, cluster.planted, self.options]
        cluster.record("start", spec, self.source)
        with (cluster.folder / f"{data}.log").open("a") as log:
            self.process = process = await trio.lowlevel.open_process(
                [sys.executable, "-m", "tests.search.nemesis.program", json.dumps(spec)],
                env={**os.environ, "PYTHONPATH": f"{self.source}{os.pathsep}{ROOT}"},
                cwd=cluster.folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        self._requests, requests = trio.open_memory_channel(math.inf)  # a frozen process reads nothing
        self._calls = calls = {}
        task_status.started()
        async with process.stdio, trio.open_nursery() as nursery:
            nursery.start_soon(_feed, process, requests)
            nursery.start_soon(_end_of, process)
            await self._read(process, calls)
            code = await process.wait()
            nursery.cancel_scope.cancel()
        for call in calls.values():
            call.close()
        was_asked = self.process is not process and code in (0, -signal.SIGTERM, -signal.SIGKILL)
        demand(was_asked, f"stopped: {data} has exited with {code}")

    async def _read(self, process, calls):
        rest = b""
        async for received in process.stdout:
            *lines, rest = (rest + received).split(b"\n")
            for ticket, result, error in map(json.loads, lines):
                if ticket:
                    calls.pop(ticket).send_nowait((result, error))
                elif self.process is process:
                    assert Path(result).is_relative_to(self.source), f"{self.data} has imported {result}"
                    self.is_open = True


async def _feed(process, requests):
    with suppress(trio.BrokenResourceError):
        async for request in requests:
            await process.stdin.send_all(request)


async def _end_of(process):
    """Wait for the end of a process. A cancellation kills it."""
    try:
        await process.wait()
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
