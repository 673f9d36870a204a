"""The models of the soak accept what a correct store may answer, and nothing else. Its faults follow from the seed."""

from itertools import islice
from random import Random

import pytest

from epaxos.errors import ConfigError, Rejected, Unknown
from tests.search.soak.command import soak
from tests.search.soak.data import Block, CheckFailed, Collection, Fence, blocks_of
from tests.search.soak.faults import FAULTS, schedule


def options(*arguments):
    return soak.main(list(arguments), standalone_mode=False)


def answers(reply):
    async def execute(*arguments):
        return reply

    return execute


async def written(model, *more, error=None):
    """Return the values of one write, which ends with this error."""
    values = []

    async def execute(*arguments):
        values.extend(arguments[2::2])
        if error:
            raise error

    try:
        await model.write(execute, *more)
    except (Rejected, Unknown) as raised:
        assert raised is error
    return values


@pytest.mark.trio
async def test_a_block_has_its_last_write_or_one_of_unknown_outcome():
    block = Block(0, 2, 100, bytes(100))
    stale = await written(block)
    unknown = await written(block, error=Unknown())
    last = await written(block)
    rejected = await written(block, error=Rejected("busy"))
    for right in (last, unknown):
        await block.check(answers(right), "CA")
    torn, damaged = [last[0], unknown[1]], [last[0], last[1][:-1] + b"x"]
    for wrong in (stale, rejected, torn, damaged, [None, None]):
        with pytest.raises(CheckFailed, match=r"data: block:0:. at CA"):
            await block.check(answers(wrong), "CA")


@pytest.mark.trio
async def test_a_collection_has_each_element_once_and_in_order():
    queue, rng = Collection("list", "CA"), Random(1)
    (first,), (second,) = await written(queue, rng), await written(queue, rng)
    await queue.check(answers([first, second]), "CA")
    for wrong in ([first], [second, first], [first, second, second]):
        with pytest.raises(CheckFailed, match="data: list:CA"):
            await queue.check(answers(wrong), "CA")
    await written(queue, rng, error=Unknown())
    assert queue.key != "list:CA"
    await queue.check(answers([]), "CA")


def test_the_fence_refuses_a_repeated_token_and_two_holders():
    fence = Fence()
    fence.enter(1, "CA")
    fence.use(1, "CA")
    fence.enter(3, "VA")
    with pytest.raises(CheckFailed, match="CA still holds"):
        fence.use(1, "CA")
    with pytest.raises(CheckFailed, match="token 3 after token 3"):
        fence.enter(3, "IR")


def test_blocks_add_up_to_the_state():
    assert sum(each.size_bytes for each in blocks_of(20_000_000, Random(1))) == pytest.approx(20e6, abs=800_000)


def test_the_seed_determines_the_faults_and_the_first_round_has_all():
    first, again, other = (list(islice(schedule(options("--seed", seed)), 30)) for seed in "112")
    assert first == again != other
    assert {plan.kind for plan in first[: len(FAULTS)]} == set(FAULTS)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("--sites CA,VA", "3 to 13"),
        ("--faults kill,flood", "choose from freeze"),
        ("--set limits.away_byte=0", "did you mean limits.away_bytes"),
        ("--set protocol=raft", "only limits"),
        ("--seconds 1e7", "lower --seconds"),
    ],
)
def test_impossible_options_are_refused(line, why):
    with pytest.raises(ConfigError, match=why):
        options(*line.split())
