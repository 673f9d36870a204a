"""The words with which `epaxos recover` reports its result."""

from collections import defaultdict

from epaxos.cli.backup import _doubts


def test_recover_names_the_damaged_history_of_a_state_machine():
    """Only the summary of a plain log has a `history`."""
    voters = {"voters": ["CA", "VA"], "surviving_voters": ["CA", "VA"]}
    report = defaultdict(list, voters, history=None, damaged_history=True, archive=False, quorum=True, complete=True)
    assert "Some old entries are left out" in " ".join(_doubts(report))
