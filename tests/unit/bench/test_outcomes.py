"""The benchmarks understand every error with which a replica fails a command."""

from epaxos.bench.load.schedule import NOT_APPLIED
from epaxos.errors import Rejected, Unknown
from epaxos.kv import replies

REJECTIONS = [Rejected(reason, "a detail") for reason in sorted(Rejected.REASONS)]


def text_of(outcome: Rejected | Unknown) -> str:
    return replies.failure(outcome)[1:-2].decode()


def test_an_open_loop_counts_every_rejection_as_one():
    assert {text_of(each).split()[0] for each in REJECTIONS} == NOT_APPLIED
