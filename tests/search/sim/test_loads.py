"""The loads that the mix of seeds lacks, once under each protocol. The release check runs more of them."""

import itertools

import pytest

from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.sim.loads.registry import LOAD_MIX, LOADS
from epaxos.testing.sim.seeds import run_seed


def cases():
    """Every change runs each load under EPaxos, and under one of the other protocols."""
    others = itertools.cycle(name for name in PROTOCOLS if name != "epaxos")
    for load in LOADS:
        if load not in LOAD_MIX:
            kept = ("epaxos", next(others))
            for seed, protocol in enumerate(PROTOCOLS):
                yield pytest.param(load, seed, protocol, marks=() if protocol in kept else pytest.mark.slow)


@pytest.mark.parametrize(("load", "seed", "protocol"), list(cases()))
def test_a_seed_of_the_load_has_no_violation(load, seed, protocol):
    result = run_seed(seed, protocol=protocol, n=3, play=LOADS[load]())
    assert result.violations == () and result.outcomes["done"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "protocol", "n"),
    [
        pytest.param(21, "epaxos", 3, id="a peer announces the history of its open offer, though its log has grown"),
        pytest.param(67, "raft", 3, id="a fetched history has the size that its source counts, with its Nops"),
        pytest.param(197, "zab", 5, id="a damaged record in the memory of an offer stops no source"),
        pytest.param(255, "epaxos", 3, id="a sole voter that begins its epoch with a restart confirms its snapshots"),
    ],
)
def test_a_plain_log_passes_a_seed_that_has_found_a_fault(seed, protocol, n):
    assert run_seed(seed, protocol=protocol, n=n, play=LOADS["log"]()).violations == ()
