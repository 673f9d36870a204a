"""Count the Python work of a write and of an idle second: `make work ARGS="[--pin] [--functions N]"`.

A *far write* is one of 100 a second among five regions, and a *near write* a lone one among three replicas in one room.
Both count the work of all replicas, and an *idle second* that of one far replica. A *step* is a wake-up of a replica's
socket loop or of one of its tasks. Compiled code and the threads of the disk are not counted.

The program fails if a count has risen by 2 % above `pinned.json`, and `--pin` rewrites that file. The bytecodes of trio
and of the standard library are shown and not pinned, since they change with every release of those.
"""

import argparse
import gc
import itertools
import json
import os
import random
import sys
import tempfile
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import trio

import epaxos
from epaxos.runtime import accel
from tests.benchmarks.work.world import SECOND_US, Clock, World

PINNED = Path(__file__).with_name("pinned.json")
PYTHON = (3, 14)
"""The version whose bytecodes are pinned."""
RISE_MAX = 1.02
FALL_MAX = 0.95
"""A gain must be pinned too, or later losses could hide in it."""
PACKAGE = str(Path(epaxos.__file__).parent)
HARNESS = str(Path(__file__).parent)
WRITES_PER_S = 100
ROOMY = 1 << 36
"""The free memory and disk space that the replicas see. They measure more often when there is little."""


class Tally:
    """The bytecodes of one function. A closure counts them, since this runs for each one."""

    def __init__(self, code):
        count = 0

        def on_event(frame, event, _):
            nonlocal count
            if event == "opcode":
                count += 1
            return on_event

        self.code, self.count = code, lambda: count
        self.tracer = None if code.co_filename.startswith(HARNESS) else on_event


class Meter(trio.abc.Instrument):
    """Counts the steps, and the bytecodes of each function in them, during `counting`."""

    def __init__(self):
        self.results = {}
        self._own_task, self._steps, self._tallies = None, 0, {}

    @contextmanager
    def counting(self, scene, units):
        """Count during the block, and keep the work for each of its `units` in `results`."""
        self._own_task, self._steps, self._tallies = trio.lowlevel.current_task(), 0, {}
        yield
        self._own_task, functions = None, Counter()
        for tally in self._tallies.values():
            functions[f"{tally.code.co_filename}:{tally.code.co_qualname}"] += tally.count() / units
        self.results[scene] = self._steps / units, functions

    def before_task_step(self, task):
        if task is not self._own_task:
            self.begin_step()

    def after_task_step(self, task):
        self.end_step()

    def begin_step(self):
        if self._own_task is not None:
            self._steps += 1
            sys.settrace(self._on_call)

    def end_step(self):
        sys.settrace(None)

    def _on_call(self, frame, event, _):
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        if (key := id(frame.f_code)) not in self._tallies:
            self._tallies[key] = Tally(frame.f_code)
        return self._tallies[key].tracer


async def far(world, meter):
    rng = random.Random(1)

    async def load(seconds):
        for number in range(seconds * WRITES_PER_S):
            world.write_at(world.clock.now_us + rng.randrange(seconds * SECOND_US), number % len(world.sites))
        await world.run_for(seconds * SECOND_US)

    await load(1)
    with meter.counting("far write", 2 * WRITES_PER_S):
        await load(2)
    await world.run_for(15 * SECOND_US)  # the cluster chooses its fixed quorum, which it does only once
    with meter.counting("idle second", 5 * len(world.sites)):
        await world.run_for(5 * SECOND_US)


async def near(world, meter):
    async def load(writes):
        for number in range(writes):
            world.write_at(world.clock.now_us + number * SECOND_US // WRITES_PER_S, 0)
        await world.run_for(writes * SECOND_US // WRITES_PER_S)

    await load(20)
    with meter.counting("near write", WRITES_PER_S):
        await load(WRITES_PER_S)


async def play(scene, clock, meter, folder):
    world = World(clock, meter, is_far=scene is far)
    async with trio.open_nursery() as nursery:
        await world.start(nursery, folder)
        await scene(world, meter)
        assert not any(world.unanswered.values()), "some writes have no reply"
        nursery.cancel_scope.cancel()


@contextmanager
def repeatable(clock):
    """Take away all that differs between two runs: chance, real time, threads, and the state of the machine."""
    seeds, seed, disk = itertools.count(), random.Random.seed, os.statvfs_result((1, 1, *[ROOMY] * 6, 0, 255))

    async def inline(call, *args, **_):
        return call(*args)

    async def forever(*_):
        await trio.sleep_forever()

    trio._core._run._r.seed(0)
    with (
        mock.patch("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True),
        mock.patch("random.Random.seed", lambda self, value=None: seed(self, next(seeds) if value is None else value)),
        mock.patch("time.monotonic", clock.current_time),
        mock.patch("time.thread_time", clock.current_time),
        mock.patch("trio.to_thread.run_sync", inline),
        mock.patch("epaxos.runtime.threads.in_kept", lambda name, *call: inline(*call)),
        mock.patch("os.statvfs", lambda _: disk),
        mock.patch("epaxos.node.health.heap.allowed", lambda _: (ROOMY, "the machine")),
        mock.patch("epaxos.cli.replica._read_signals", forever),
        mock.patch("epaxos.cli.replica._trim_heap", forever),
    ):
        yield


def measure():
    """Return for each scene its steps, and the bytecodes of each function."""
    meter = Meter()
    gc.disable()
    for scene in far, near:
        with repeatable(clock := Clock()), tempfile.TemporaryDirectory() as folder:
            trio.run(play, scene, clock, meter, Path(folder), clock=clock, instruments=[meter])
    return meter.results


def changed(counts, pinned):
    """Return a line for each count that has left its bounds."""
    return [
        f"{scene}: {counts[scene][name]:,} {name}, and {number:,} are pinned"
        for scene, numbers in pinned.items()
        for name, number in numbers.items()
        if not FALL_MAX * number < counts[scene][name] < RISE_MAX * number
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pin", action="store_true", help="write the counts to pinned.json")
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="show the N with the most bytecodes")
    options, counts = parser.parse_args(), {}
    if sys.version_info[:2] != PYTHON or accel.summary() != "compiled":
        print("not counted: the pinned counts are those of Python {}.{} with the compiled modules".format(*PYTHON))
        sys.exit(options.pin or "CI" in os.environ)  # a contributor may have a newer Python, and CI must count
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    for scene, (steps, functions) in measure().items():
        own = sum(count for name, count in functions.items() if name.startswith(PACKAGE))
        counts[scene] = {"steps": round(steps, 2), "bytecodes": round(own)}
        print(f"{scene}: {steps:.2f} steps, {own:,.0f} bytecodes ({functions.total():,.0f} with those of libraries)")
        for name, count in functions.most_common(options.functions):
            print(f"{count:9,.0f} {name.removeprefix(PACKAGE)}")
    if options.pin:
        PINNED.write_text(json.dumps(counts, indent=2) + "\n", encoding="utf-8")
    elif found := changed(counts, json.loads(PINNED.read_text(encoding="utf-8"))):
        advice = "`make work ARGS='--functions 40'` shows where the work is, and `make work ARGS=--pin` accepts it"
        sys.exit("\n".join([*found, advice]))


if __name__ == "__main__":
    main()
