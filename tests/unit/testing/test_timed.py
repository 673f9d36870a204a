"""The checker of keys with a TTL accepts what the guarantees allow, and nothing else."""

import math

import pytest

from epaxos.testing.checkers.linearizability import Operation, Verdict
from epaxos.testing.checkers.timed import Timed, Verb, judge


def call(verb, sent_ms, answered_ms, result=None, value=None, ttl_ms=math.inf):
    returned = None if answered_ms == math.inf else answered_ms
    return Operation(sent_ms, returned, Timed(verb, sent_ms, answered_ms, value, ttl_ms), result)


TAKEN = call(Verb.SET, 1, 2, value="a", ttl_ms=100)
RENEWED = call(Verb.PEXPIRE, 50, 51, True, ttl_ms=100)
LATE_RENEWAL = call(Verb.PEXPIRE, 3, math.inf, ttl_ms=100)
POSSIBLE = {
    "the key ends in time": [call(Verb.GET, 101, 110, "a"), call(Verb.GET, 111, 112)],
    "a late renewal counts from the key's time": [LATE_RENEWAL, RENEWED, call(Verb.PEXPIRETIME, 60, 61, 150)],
    "a late renewal prolongs the key": [LATE_RENEWAL, call(Verb.GET, 150, 151, "a")],
    "a deleted key loses its time": [
        call(Verb.SET_NX, 3, 60, True, "b", 100),
        call(Verb.DEL, 50, 51, True),
        call(Verb.PEXPIRETIME, 70, 71, 103),
    ],
    "a read leaves no time": [
        call(Verb.TIME, 3, 60, ("a", 3), "b"),
        call(Verb.GET, 50, 51, "a"),
    ],
}
IMPOSSIBLE = {
    "the key ends early": [call(Verb.GET, 90, 91)],
    "a second owner": [call(Verb.SET_NX, 90, 91, True, "b", 100)],
    "the key ends late": [call(Verb.GET, 103, 104, "a")],
    "the key comes back": [call(Verb.GET, 3, 102), call(Verb.GET, 103, 104, "a")],
    "a late renewal shortens the key": [LATE_RENEWAL, RENEWED, call(Verb.PEXPIRETIME, 60, 61, 103)],
    "the time goes back": [call(Verb.TIME, 3, 60, ("b", 3), "c"), call(Verb.TIME, 50, 51, ("a", 50), "b")],
    "a time after the reply": [call(Verb.TIME, 3, 4, ("a", 5), "b")],
    "another value": [call(Verb.GET, 3, 4, "b")],
}


@pytest.mark.parametrize("history", POSSIBLE.values(), ids=POSSIBLE)
def test_judge_accepts(history):
    assert judge([TAKEN, *history]) is Verdict.LINEARIZABLE


@pytest.mark.parametrize("history", IMPOSSIBLE.values(), ids=IMPOSSIBLE)
def test_judge_rejects(history):
    assert judge([TAKEN, *history]) is Verdict.BROKEN
