"""The load `service` finds the faults of requests, tasks and projections."""

import pytest

from epaxos.cli.app import run
from epaxos.objects.service.once import Requests
from epaxos.objects.service.projection import Updates
from epaxos.objects.service.working import _Crew
from tests.search.operations.seeds import run_seeds

pytestmark = pytest.mark.slow


def forget_the_calls(updates, error, move=Updates._move):
    move(updates, error)
    updates._repeats = set()


async def finish_at_once(crew, task, item, attempt):
    return True


@pytest.mark.parametrize(
    "owner, name, bug, complaint",
    [
        (Requests, "_add", lambda self, row: None, "a request runs twice"),
        (_Crew, "_attempt", finish_at_once, "a task is lost"),
        (Updates, "_move", forget_the_calls, "a projection has a run twice"),
    ],
)
def test_service_load_finds_a_planted_bug(owner, name, bug, complaint, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    found = next(each for each in run_seeds(run, range(1, 41), load="service") if each.violation)
    assert complaint in found.violation
