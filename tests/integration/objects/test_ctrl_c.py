"""Ctrl-C in a program under `trio.run` is a clean stop, wherever the replica is at that moment."""

import signal
import sys
import time

import pytest
import trio

import epaxos
from tests.conftest import WITHIN_S
from tests.support.backups import configure as configure


class Till(epaxos.Replicated):
    machine_name = "till"

    def __init__(self):
        self.paid = []

    @epaxos.writes
    def pay(self, *, presses_ctrl_c=False):
        if presses_ctrl_c:
            signal.raise_signal(signal.SIGINT)
        self.paid.append(98)
        return len(self.paid)

    @epaxos.writes
    def loop(self):
        """Press Ctrl-C again and again, as a developer does."""
        until_s = time.monotonic() + WITHIN_S / 2
        while time.monotonic() < until_s:
            signal.raise_signal(signal.SIGINT)
            time.sleep(0.1)
        self.paid.append("the loop has run to its end")


class Edited(Till):
    pass


@pytest.fixture(autouse=True)
def as_in_a_terminal():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def run(cls, config, block):
    async def main():
        async with epaxos.replicate(cls, config, "CA", data="data") as till:
            return await block(till)

    return trio.run(main)


def test_ctrl_c_during_a_method_leaves_a_snapshot_for_edited_code(configure):
    with pytest.raises(KeyboardInterrupt):
        run(Till, config := configure(1), lambda till: till.pay(presses_ctrl_c=True))
    assert run(Edited, config, lambda till: till.pay()) == 2


def test_only_the_tasks_of_the_replica_are_protected_from_ctrl_c(configure):
    def note(frame, event, argument):
        if (
            event == "call"
            and trio.lowlevel.in_trio_task()
            and frame.f_code is trio.lowlevel.current_task().coro.cr_code
        ):
            protected[frame.f_code.co_qualname] = trio.lowlevel.currently_ki_protected()

    async def own_task(till):
        await till.pay()

    async def block(till):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own_task, till)

    protected = {}
    sys.setprofile(note)
    try:
        run(Till, configure(1), block)
    finally:
        sys.setprofile(None)
    unprotected = {name.rpartition(".")[2] for name in protected if not protected[name]}
    assert unprotected == {"main", "own_task", "_serve_one_listener"}  # the last is trio's, and only accepts
    assert protected["Driver.drive"]


def test_ctrl_c_still_ends_a_method_that_loops(configure):
    async def block(till):
        machines.append(epaxos.replica_of(till).machine)
        await till.loop()

    machines = []
    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)):
        run(Till, configure(1), block)
    assert not machines[0].state.paid
