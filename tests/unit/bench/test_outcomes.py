"""The benchmarks understand every error with which a replica fails a command."""

from unittest.mock import AsyncMock

import pytest

from epaxos.bench.load.resp import ErrorReply
from epaxos.bench.load.schedule import NOT_APPLIED
from epaxos.errors import Rejected, Unknown
from epaxos.kv import replies
from tests.benchmarks import kill

REJECTIONS = [Rejected(reason, "a detail") for reason in sorted(Rejected.REASONS)]


def text_of(outcome: Rejected | Unknown) -> str:
    return replies.failure(outcome)[1:-2].decode()


@pytest.mark.trio
@pytest.mark.parametrize("outcome", [*REJECTIONS, Unknown("lost")], ids=str)
async def test_the_kill_test_records_the_outcome_that_the_replica_has_given(outcome):
    connection = AsyncMock(**{"call.side_effect": ErrorReply(text_of(outcome))})
    with pytest.raises(type(outcome)) as raised:
        await kill._execute(connection, b"SET", b"k", b"v")
    assert getattr(raised.value, "reason", None) == getattr(outcome, "reason", None)


def test_an_open_loop_counts_every_rejection_as_one():
    assert {text_of(each).split()[0] for each in REJECTIONS} == NOT_APPLIED
