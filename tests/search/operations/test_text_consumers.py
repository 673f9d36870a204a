"""The consumers that keep only a text find a reader with a planted bug, and a log that keeps too little."""

import re

import pytest

from epaxos.cli.app import run
from epaxos.engine.apply.applied_log import within
from epaxos.engine.apply.log_position import Kind
from epaxos.engine.log import texts
from tests.search.operations.embedded import steps
from tests.search.operations.seeds import run_seeds

pytestmark = pytest.mark.slow


def take_any_disk(self, history, origin, real=texts.TextReader.take):
    if self._start is not None and self._start.kind is Kind.ALL_KEYS:
        self._start = self._start._replace(scope=origin.scope)
    return real(self, history, origin)


def resume_too_late(self, origin, real=texts.TextReader.refusal):
    error = real(self, origin)
    if error.only_repeats:
        error.first = self._start._replace(scope=origin.scope, place=self._start.place + (3 << 32)).text
    return error


@pytest.mark.parametrize(("method", "bug"), [("take", take_any_disk), ("refusal", resume_too_late)])
def test_text_consumers_find_a_planted_bug(method, bug, monkeypatch):
    monkeypatch.setattr(texts.TextReader, method, bug)
    found = next(each for each in run_seeds(run, range(1, 31), load="embedded") if each.violation)
    assert re.search("a position (skips|repeats)", found.violation)


def log_few_replies(replies, most_bytes):
    return within(replies, most_bytes // 16)


@pytest.mark.parametrize(
    ("kind", "name", "bug", "complaint"),
    [
        ("ask for large results", "engine.apply.applier.logged_replies", log_few_replies, "has lost its result"),
        ("miss a move", "engine.snapshot.merger.Merger.keeps_own", False, "a good position is refused"),
        ("edit a method", "engine.snapshot.merger.Merger.keeps_own", False, "a good position is refused"),
        ("read for long", "engine.log.log_history.History.past_reads", lambda self, cursor: cursor, "a good position"),
    ],
)
def test_a_step_finds_a_log_that_keeps_too_little(kind, name, bug, complaint, monkeypatch):
    monkeypatch.setattr(f"epaxos.{name}", bug)
    monkeypatch.setitem(steps.STEPS, kind, (1_000, steps.STEPS[kind][1]))
    found = next(
        each for each in run_seeds(run, range(1, 61), load="embedded") if kind in each.steps and each.violation
    )
    assert complaint in found.violation
