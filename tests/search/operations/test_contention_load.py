"""The load `contention` reaches what it is for."""

import re
from itertools import pairwise

import pytest

from epaxos.cli.app import run
from tests.search.operations.seeds import run_seed


@pytest.mark.slow
def test_the_fixed_quorum_changes_by_itself_while_the_operator_takes_steps():
    for seed in range(1, 11):
        result = run_seed(run, seed, load="contention", trace=True)
        assert not result.violation
        text = "\n".join(result.story)
        during = text[text.index(f"-- {result.steps[0]}") : text.index("-- the end")]
        epochs = re.findall(r"R2 on host2: epoch_entered epaxos with the voters (.*) and the fixed quorum (.*)", during)
        if any(before[0] == after[0] and before[1] != after[1] for before, after in pairwise(epochs)):
            return
    pytest.fail("no seed has changed the fixed quorum during its steps")
