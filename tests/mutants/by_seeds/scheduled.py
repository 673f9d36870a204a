"""Bugs in the rules of scheduled batches and of their recovery. Seeds with a hot key find them."""

from typing import Final

from epaxos.testing.sim.faults import HOT_KEY
from tests.mutants.by_seeds.base import Mutant


def _hot(name: str, story: str, edit: tuple[str, str, str]) -> Mutant:
    """Return a mutant whose edit names a module of `protocols/epaxos`."""
    module, old, new = edit
    edits = ((f"epaxos.protocols.epaxos.{module}", old, new),)
    return Mutant(name=name, story=story, edits=edits, n=3, needs=(HOT_KEY,))


SCHEDULED: Final[tuple[Mutant, ...]] = (
    _hot(
        "votes-at-0-do-not-count",
        "a recovery ignores votes of ballot 0 (R1)",
        ("recovery.verdict", "if reply.phase == Phase.ACC]", "if reply.phase == Phase.ACC and reply.abal]"),
    ),
    _hot(
        "any-quorum-is-unanimous",
        "equal answers of any order quorum decide (K1)",
        ("hot_keys.scheduled", "instance.kind == UNANIMOUS and len", "len"),
    ),
    _hot(
        "one-answer-is-missing",
        "a replica votes when half of the replicas have answered (L4)",
        ("hot_keys.scheduled", "< state.quorums.slow", "< state.quorums.slow - 1"),
    ),
    _hot(
        "the-least-answer",
        "a replica votes for one answer, not for the union (L4)",
        ("hot_keys.scheduled", "reduce(join, answers)", "min(answers)"),
    ),
    _hot(
        "held-and-unordered",
        "initDep lacks a batch of the same replica that is held (L1)",
        ("coordinator", "        state.unregistered.register(id_, batch)\n", ""),
    ),
    _hot(
        "r2-for-the-core",
        "R2 is applied to a unanimous instance (K2)",
        (
            "recovery.verdict",
            "if kind == UNANIMOUS:  # K2",
            "if kind == UNANIMOUS and id_.lane in replies:\n        return NOP, state.zero\n    if False:  # K2",
        ),
    ),
    _hot(
        "outsiders-answer",
        "the answers of any majority make a vote (L3)",
        ("hot_keys.scheduled", "if state.me not in members(message.oq):", "if False:"),
    ),
)
