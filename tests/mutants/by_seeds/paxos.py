"""Bugs in Multi-Paxos."""

from typing import Final

from epaxos.testing.sim.faults import QUORUMS
from tests.mutants.by_seeds.base import Mutant, of_leader

PAXOS: Final[tuple[Mutant, ...]] = (
    of_leader(
        "paxos-own-value",
        "a proposer ignores the reported votes",
        ("synod", "return own if self.highest is None else self.highest.payload", "return own"),
        n=3,
    ),
    of_leader(
        "paxos-lowest-vote",
        "a proposer takes the reported vote with the lowest ballot",
        ("synod", "vote.term > self.highest.term", "vote.term < self.highest.term"),
        n=3,
    ),
    of_leader(
        "paxos-gap-left-open",
        "a new leader proposes nothing for a slot without votes",
        ("elect", "in range(state.commit + 1, max(decrees, default=0) + 1):", "in sorted(decrees):"),
        n=3,
    ),
    of_leader(
        "paxos-vote-covers-a-gap",
        "a vote counts for all slots before it",
        ("follow", "slot=slot, upto=state.log.matched", "slot=slot, upto=slot"),
        n=3,
        inside=True,
    ),
    of_leader(
        "paxos-learns-an-old-vote",
        "an acceptor takes its vote of a lower ballot for the chosen value",
        ("state", "        self.log.rematch(self.commit, term)\n", ""),
        n=3,
    ),
    of_leader(
        "paxos-accepted-before-saving",
        "Accepted leaves before the vote is durable",
        ("follow", "round=round_))", "round=round_), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "paxos-promise-before-saving",
        "Promise leaves before the ballot is durable",
        ("elect", "Promise(ballot=ballot, first=first))", "Promise(ballot=ballot, first=first), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "paxos-transfer-without-a-quorum",
        "a leader hands over although too few replicas are up to elect its successor",
        ("leader.leadership", " and 1 + len(ready) >= state.election_quorum", ""),
        inside=True,
    ),
    of_leader(
        "paxos-missing-ignored",
        "a slot that was lost on its way is never sent again",
        ("protocol", "lead.resend(peer, m.upto)", "None"),
        n=3,
    ),
    of_leader(
        "paxos-elected-by-a-majority",
        "a majority elects a leader although fewer replicas commit, so the two quorums need not intersect",
        ("state", "self.election_quorum = sizes.election", "self.election_quorum = config.n // 2 + 1"),
        needs=(QUORUMS,),
    ),
    of_leader(
        "paxos-elected-by-a-commit-quorum",
        "phase 1 ends with the small quorum of phase 2",
        ("elect", ">= state.election_quorum", ">= state.quorum"),
        needs=(QUORUMS,),
    ),
    Mutant(
        name="paxos-quorums-that-only-touch",
        story="the sizes of the two flexible quorums add up to the number of voters, and not to one more",
        edits=(("epaxos.quorums", "n - commit + 1", "n - commit"),),
        protocol="paxos",
        needs=(QUORUMS,),
    ),
)
