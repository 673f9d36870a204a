"""`check_machine` reports what malformed commands cause, and fails no test for it."""

import pickle
import sys
import warnings
from dataclasses import astuple

import pytest

import epaxos
from epaxos.testing import MachineReport, check_machine
from tests.support.cluster import History

COMMAND = b"add 12;"


def checked(parse):
    class Parsing(History):
        def apply(self, command):
            if command != COMMAND:
                parse(command)
            return super().apply(command)

    return check_machine(Parsing, lambda _: (COMMAND, [], []), count=3)


def search_forever(command):
    at = 0
    while command[at : at + 1] != b";":
        at += 1


@pytest.mark.parametrize(
    ("parse", "line"),
    [
        (lambda command: command[0], "b'' raised IndexError"),
        (lambda command: command and command.split()[1], "b'add' raised IndexError"),
        (bytes.decode, r"b'\xffdd 12;' raised UnicodeDecodeError"),
        (sys.exit, "b'' raised SystemExit"),
        (lambda _: pytest.fail("unknown"), "b'' raised unknown"),
        (search_forever, "b'' raised EndlessLoop"),
    ],
)
def test_exception_at_a_variant_is_only_reported(parse, line):
    tracer, report = sys.gettrace(), checked(parse)
    assert [each[: len(line)] for each in report.exceptions] == [line]
    assert sys.gettrace() is tracer


def test_refusal_of_a_variant_is_not_reported_despite_a_warning():
    def refuse(command):
        warnings.warn("malformed", stacklevel=1)
        raise epaxos.Refused("malformed")

    assert checked(refuse).exceptions == ()


def test_caller_that_ignores_exceptions_meets_no_variant_and_the_report_of_0_9_0():
    variants = []
    report = checked(variants.append)
    commands, pairs, round_trips, hash_seeds = astuple(report)
    assert pickle.loads(pickle.dumps(report)) == MachineReport(commands, pairs, round_trips, hash_seeds)
    assert not variants
    assert report.exceptions == report.exceptions == () and variants.count(b"") == 1
