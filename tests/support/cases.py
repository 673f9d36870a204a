"""Divides the cases of a test between `.ci/run` and the release check."""

import os

import pytest

from tests.support.levels import VARIABLE


def slow_except(cases, *kept):
    """Return the cases for `parametrize`, and mark all but the kept ones `slow`. A plain tuple is several arguments."""
    cases = list(cases)
    assert kept and all(each in cases for each in kept), "every change runs some of the cases"
    return [
        each if each in kept else pytest.param(*each if type(each) is tuple else [each], marks=pytest.mark.slow)
        for each in cases
    ]


def examples(count):
    """Return the number of examples for Hypothesis. `.ci/run` draws a quarter, and the part `properties` all."""
    return count // 4 if os.environ.get(VARIABLE) == "change" else count
