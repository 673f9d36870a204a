"""The random test of operations finds what impatient callers and short runs do to a replica with a planted bug."""

import re
from contextlib import suppress
from functools import partial

import pytest
import trio

from epaxos.cli.app import run
from epaxos.errors import Unknown
from epaxos.node.calls.retries import Retries
from epaxos.node.embedding.plain_log_port import _Appender
from epaxos.node.replica import Replica
from tests.search.operations.embedded import short_runs, steps
from tests.search.operations.seeds import run_seeds

pytestmark = pytest.mark.slow


def first_violation(seeds=30):
    return next(each for each in run_seeds(run, range(1, seeds + 1), load="embedded") if each.violation).violation


def test_crowd_finds_an_opening_that_ends_with_its_caller(monkeypatch):
    async def finish(self, opening, retried_in, real=Retries._finish_opening):
        self._opening = None
        return await real(self, opening, retried_in)

    monkeypatch.setattr(Retries, "_finish_opening", finish)
    monkeypatch.setitem(steps.STEPS, "meet a crowd", (1_000, steps.STEPS["meet a crowd"][1]))
    assert "crowd" in first_violation()


def test_cancelled_lists_find_sessions_that_are_forgotten(monkeypatch):
    monkeypatch.setattr("epaxos.node.calls.abandoned.AbandonedSessions.add", lambda self, session, sent: None)
    monkeypatch.setitem(steps.STEPS, "abandon lists", (1_000, steps.STEPS["abandon lists"][1]))
    assert "cancelled lists leave sessions behind" in first_violation()


def test_impatient_callers_find_a_wait_that_ignores_them(monkeypatch):
    async def barrier(self, real=Replica.barrier):
        with trio.CancelScope(shield=True):
            await real(self)

    monkeypatch.setattr(Replica, "barrier", barrier)
    assert "goes on after its caller has given up: barrier" in first_violation()


def test_workers_find_shared_appends_that_are_acknowledged_without_a_result(monkeypatch):
    async def append_all(self, commands, real=_Appender._append_all):
        with suppress(Unknown):
            await real(self, commands)

    monkeypatch.setattr(_Appender, "_append_all", append_all)
    monkeypatch.setitem(steps.STEPS, "serve a worker", (1_000, steps.STEPS["serve a worker"][1]))
    assert "misses an acknowledged write" in first_violation()


async def no_sweep(self, origin):
    pass


async def sweep_and_leave_a_task(self, origin, real=Retries._sweep):
    trio.lowlevel.spawn_system_task(trio.sleep_forever)
    await real(self, origin)


@pytest.mark.parametrize(
    ("sweep", "complaint"), [(no_sweep, "does not write|pile up sessions"), (sweep_and_leave_a_task, "pile up tasks")]
)
def test_short_runs_find_what_piles_up(sweep, complaint, monkeypatch):
    monkeypatch.setattr(Retries, "_sweep", sweep)
    monkeypatch.setattr(steps, "SHORT_RUNS_SHARE", 1)
    monkeypatch.setattr(short_runs, "run_briefly", partial(short_runs.run_briefly, runs=45))
    assert re.search(complaint, first_violation(3))
