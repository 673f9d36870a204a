"""A process with a library under load: `python embedded.py LIBRARY WAY NUMBER PORT,PORT,… DIRECTORY`.

LIBRARY is `machine`, `object` or `pysyncobj`, and WAY is the way in which the process calls it: see `main`. The first
half of the ports is for peers, and the second for clients.

Each line on stdin is a `ClosedLoad` with its `keys` as JSON, or `null`. The process keeps `window` commands of the load
in flight, and answers with a line of JSON on stdout. It ends at the end of stdin.

This file also runs with earlier releases, so it uses public names only.
"""

import asyncio
import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import trio

import epaxos

HERE: Final = "127.0.0.1"
BULK: Final = 100
"""The most commands in a call of `propose_many`."""
KEY_BYTES: Final = 17
LATE_S: Final = 10.0
"""How long the process waits for answers after the end of the load."""


class Count:
    """The commands of one load of one process."""

    def __init__(self, load: SimpleNamespace) -> None:
        keys = load.keys.encode().split()
        self.keys = cycle(keys)
        self.values = cycle([os.urandom(load.value_bytes) for _ in keys])
        self._first_ns = time.perf_counter_ns() + round(load.warmup_s * 1e9)
        self._last_ns = self._first_ns + round(load.seconds * 1e9)
        self._took_us: list[int] = []
        self._errors: Counter[str] = Counter()
        self._all_answered = 0

    def answered(self, sent_ns: int, error: str | None, commands: int = 1) -> bool:
        """Count the commands of one call. Return False if the time is over."""
        now_ns = time.perf_counter_ns()
        if now_ns >= self._last_ns:
            return False
        if error is not None:
            self._errors[error] += commands
            return True
        self._all_answered += commands
        if now_ns >= self._first_ns:
            self._took_us += [(now_ns - sent_ns) // 1000] * commands
        return True

    def said(self) -> dict[str, Any]:
        """Return the answer to the load."""
        return {"took_us": self._took_us, "errors": self._errors, "all_answered": self._all_answered}


def answer(said: dict[str, Any]) -> None:
    """Write one line."""
    sys.stdout.write(json.dumps(said) + "\n")
    sys.stdout.flush()


def asked(line: str) -> SimpleNamespace | None:
    """Return the load of one line."""
    fields = json.loads(line)
    return None if fields is None else SimpleNamespace(**fields)


# ---------------------------------------------------------------------------------------------------------------- ours


def _cluster_file(ports: list[int], directory: Path) -> Path:
    lines, replicas = ['cluster = "embedded"'], len(ports) // 2
    for at, (peer, client) in enumerate(zip(ports[:replicas], ports[replicas:], strict=True)):
        lines += ["[[replica]]", f'name = "r{at}"', f'peer = "{HERE}:{peer}"', f'client = "{HERE}:{client}"']
    file = directory / f"{os.getpid()}.toml"
    file.write_text("\n".join(lines), encoding="utf-8")
    return file


class _Machine(epaxos.StateMachine):
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, command: bytes) -> bytes:
        self.values[command[:KEY_BYTES]] = command
        return b"OK"

    def save(self) -> Iterable[bytes]:
        return [b" ".join(sorted(self.values.values()))]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.values = {command[:KEY_BYTES]: command for command in b"".join(chunks).split()}


def _opening(library: str, way: str, number: int, ports: list[int], directory: Path) -> Any:
    """Return the context manager that gives this process its handle."""
    file, name = _cluster_file(ports, directory), f"r{number}"
    if library == "machine":
        return epaxos.open_replica(file, name, _Machine(), data=directory / name)

    class Table(epaxos.Replicated):
        def __init__(self) -> None:
            self.values: dict[bytes, bytes] = {}

        @epaxos.writes("key")
        def put(self, key: bytes, value: bytes) -> None:
            self.values[key] = value

    if way == "connect":
        return epaxos.connect(Table, file, name)
    return epaxos.replicate(Table, file, name, data=directory / name, admin=way == "serve", clients=way == "serve")


def _call_of(library: str, handle: Any, count: Count, size: int) -> Callable[[], Any]:
    """Return a function that makes the next call, with `size` commands."""
    keys, values = count.keys, count.values
    if library == "object":
        return lambda: handle.put(next(keys), next(values))
    if size == 1:
        return lambda: handle.propose((key := next(keys)) + next(values), writes=(key,))
    return lambda: handle.propose_many([(key + next(values), (key,)) for key in islice(keys, size)])


def _first_call(library: str, handle: Any) -> Any:
    """Make a call that returns once the cluster serves."""
    return handle.put(b"", b"") if library == "object" else handle.barrier()


async def run_tasks(library: str, way: str, opening: Any) -> None:
    """Make the loads with tasks. A release without `propose_many` uses `propose`."""
    in_thread: Any = asyncio.to_thread if way == "asyncio" else trio.to_thread.run_sync
    async with opening as handle:
        while line := await in_thread(sys.stdin.readline):
            if (load := asked(line)) is None:
                await _first_call(library, handle)
                answer({})
                continue
            is_bulk = "propose_many" in (way, load.via) and hasattr(handle, "propose_many")
            count, size = Count(load), min(BULK, load.window) if is_bulk else 1
            call, callers = _call_of(library, handle, count, size), range(0, load.window, size)
            if way == "asyncio":
                await asyncio.gather(*(_await_calls(call, count, size) for _ in callers))
            else:
                async with trio.open_nursery() as nursery:
                    for _ in callers:
                        nursery.start_soon(_await_calls, call, count, size)
            answer(count.said())


async def _await_calls(call: Callable[[], Any], count: Count, size: int) -> None:
    going = True
    while going:
        sent_ns, error = time.perf_counter_ns(), None
        try:
            outcomes = await call()
            if size > 1 and outcomes.count(b"OK") < size:
                error = "some commands failed"
        except (epaxos.Rejected, epaxos.Unknown) as caught:
            error = str(caught)
        going = count.answered(sent_ns, error, size)


def run_threads(library: str, opening: Any) -> None:
    """Make the loads with a thread for each command in flight."""
    with opening as handle:
        for load in map(asked, sys.stdin):
            if load is None:
                _first_call(library, handle)
                answer({})
                continue
            count = Count(load)
            call = _call_of(library, handle, count, 1)
            with ThreadPoolExecutor(load.window) as pool:
                list(pool.map(_block_on_calls, [call] * load.window, [count] * load.window))
            answer(count.said())


def _block_on_calls(call: Callable[[], Any], count: Count) -> None:
    going = True
    while going:
        sent_ns, error = time.perf_counter_ns(), None
        try:
            call()
        except (epaxos.Rejected, epaxos.Unknown) as caught:
            error = str(caught)
        going = count.answered(sent_ns, error)


# ----------------------------------------------------------------------------------------------------------- PySyncObj


def run_pysyncobj(number: int, ports: list[int], directory: Path) -> None:
    """Serve as one node."""
    import pysyncobj

    class Table(pysyncobj.SyncObj):  # type: ignore[misc]
        def __init__(self, me: str, others: list[str], conf: Any) -> None:
            super().__init__(me, others, conf)
            self._values: dict[bytes, bytes] = {}

        @pysyncobj.replicated  # type: ignore[untyped-decorator]
        def put(self, key: bytes, value: bytes) -> None:
            self._values[key] = value

    me, *others = (f"{HERE}:{port}" for port in (ports[number], *ports[:number], *ports[number + 1 :]))
    conf = pysyncobj.SyncObjConf(journalFile=str(directory / f"journal{number}"), commandsQueueSize=1 << 20)
    table = Table(me, others, conf)
    for line in sys.stdin:
        load = asked(line)
        if load is None:
            while not table.isReady():
                time.sleep(0.05)
            answer({})
            continue
        count = Count(load)
        over = threading.Semaphore(0)
        for _ in range(load.window):
            _put(table.put, count, over)
        last_s = time.monotonic() + load.warmup_s + load.seconds + LATE_S
        for _ in range(load.window):
            over.acquire(timeout=max(0.0, last_s - time.monotonic()))
        answer(count.said())


def _put(put: Callable[..., None], count: Count, over: threading.Semaphore) -> None:
    """Keep one command in flight until the time is over. The library calls back in a thread of its own."""
    sent_ns = time.perf_counter_ns()

    def done(result: object, error: int) -> None:
        if count.answered(sent_ns, None if error == 0 else f"FAIL_REASON {error}"):
            _put(put, count, over)
        else:
            over.release()

    put(next(count.keys), next(count.values), callback=done)


def main(library: str, way: str, number: str, ports: str, directory: str) -> None:
    """Run one process. With `connect` it is a worker of the replica that runs with `serve` and has the same number."""
    at, numbers, folder = int(number), [int(port) for port in ports.split(",")], Path(directory)
    if library == "pysyncobj":
        run_pysyncobj(at, numbers[: len(numbers) // 2], folder)
        return
    opening = _opening(library, way, at, numbers, folder)
    if way in ("trio", "propose_many"):
        trio.run(run_tasks, library, way, opening)
    elif way == "asyncio":
        asyncio.run(run_tasks(library, way, opening))
    else:
        run_threads(library, opening)


if __name__ == "__main__":
    main(*sys.argv[1:])
