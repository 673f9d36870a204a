"""Bugs in the rules that spare a write its syncs: reserved slots (E1 … E6) and required acceptors (F1 … F4).

They show only if a coordinator crashes at the right moment, so they are sought in the walks that aim at that.
"""

from typing import Final

from tests.mutants.by_seeds.base import Mutant

_COORDINATOR: Final = "epaxos.protocols.epaxos.coordinator"


def _mutant(name: str, story: str, module: str, right: str, wrong: str, profile: str = "amnesia") -> Mutant:
    edit = f"epaxos.protocols.epaxos.{module}", right, wrong
    return Mutant(name=name, story=story, edits=(edit,), where="walks", profile=profile, n=3)


SYNCS: Final[tuple[Mutant, ...]] = (
    _mutant(
        "r2-without-witnesses",
        "a recovery proposes NOP whenever the coordinator has answered, though that may have lost its decision (F3)",
        "required_acceptors",
        "    if own is None:\n        return False\n",
        "    return own is not None\n",
    ),
    _mutant(
        "any-replica-is-a-witness",
        "a fast quorum of two preserves a decision, whichever replica has agreed (F1)",
        "required_acceptors",
        "(lane, (lane + 1) % n) if",
        "(lane,) if",
    ),
    _mutant(
        "own-answer-before-its-sync",
        "a coordinator counts its own answer while a crash can still lose it (E1)",
        "coordinator",
        "        write_seq = state.save(instance)\n",
        "        write_seq = state.save(instance)\n"
        "        if plan.kind == IMMEDIATE:\n"
        "            leading.acks[state.me] = instance.ack_dep\n",
    ),
    _mutant(
        "a-limit-is-ignored",
        "a restarted coordinator uses a slot again that peers have heard of (E2)",
        "reservation",
        "limit = stored_high_water_mark(state.log)",
        "limit = 0",
    ),
    _mutant(
        "reserved-and-not-in-initdep",
        "a restarted coordinator orders nothing after the commands that it has lost (E3)",
        "coordinator",
        "join(state.reserved, tuple(",
        "join(state.zero, tuple(",
    ),
    _mutant(
        "a-proposal-is-a-vote",
        "a Proposal counts as the vote of its sender, whose disk may never get that vote (E6)",
        "accept_round",
        "if not isinstance(message, Proposal):",
        "if True:",
        "stall",
    ),
    Mutant(
        name="fast-without-the-own-record",
        story="equal answers of the peers reveal a fast decision, and the coordinator's disk has nothing (E6)",
        edits=(
            (
                _COORDINATOR,
                "if state.me not in leading.acks:",
                "if state.me not in leading.acks and acks < quorums.fast:",
            ),
            (_COORDINATOR, "withheld = not have_", "withheld = self.state.me in leading.acks and not have_"),
        ),
        where="walks",
        profile="stall",
        n=3,
    ),
)
