"""Bugs that one invariant finds alone, in a few seeds, and long before a client could see them.

Most would show outside only if a crash or a quorum came at just the wrong moment too.
"""

from dataclasses import replace
from typing import Final

from tests.mutants.by_seeds.base import Mutant

_EPAXOS: Final = "epaxos.protocols.epaxos."


def _bug(invariant: str, name: str, story: str, *edits: tuple[str, str, str], n: int = 3) -> Mutant:
    return Mutant(name=name, story=story, edits=edits, invariant=invariant, n=n)


_FREE_SLOT: Final = _EPAXOS + "reads", "if dep[state.me] > state.kept:", "if False:"
_ANY_NOP: Final = _EPAXOS + "coordinator", "tuple(map(min, state.unused, state.decided.low))", "state.unused"

EARLY: Final[tuple[Mutant, ...]] = (
    _bug(
        "spent_slots",
        "free-slots-are-named",
        "answers to reads and initDeps cover slots that a crash can free (E4, E5)",
        _FREE_SLOT,
        _ANY_NOP,
    ),
    _bug(
        "skipped_ids",
        "a-skipped-slot-is-used-again",
        "PreAccept waits for no disk, so peers may execute past a batch whose slot a crash gives to another (D4, E1)",
        (_EPAXOS + "coordinator", "leading.after = self.reservation.cover(id_.slot)", "leading.after = NOTHING"),
    ),
    _bug(
        "covered_reads",
        "durable-slots-are-hidden",
        "answers to reads leave out the sender's newest slot, although a quorum has counted it (E5)",
        (_EPAXOS + "coordinator", "self.state.kept = instance.id.slot", "self.state.kept = instance.id.slot - 1"),
    ),
    _bug(
        "covered_reads",
        "old-slots-are-hidden",
        "answers to reads leave out this replica's slots of earlier incarnations (E5)",
        (
            _EPAXOS + "coordinator",
            "self.next_slot = self.state.kept + 1",
            "self.next_slot, self.state.kept = self.state.kept + 1, 0",
        ),
    ),
    _bug(
        "kept_records",
        "restart-without-promises",
        "a restart drops the records that hold only a promised ballot (I14)",
        (_EPAXOS + "state", "if id_ not in self.executed:\n", "if id_ not in self.executed and instance.phase:\n"),
    ),
    replace(
        _bug(
            "kept_entries",
            "raft-restart-without-the-last-entry",
            "a restart takes the last entry of the log for a torn write",
            (
                "epaxos.protocols.leader.member",
                "self.commit = self.executed = executed\n",
                "self.commit = self.executed = executed\n        self.log.cut(max(executed, self.log.last - 1))\n",
            ),
        ),
        protocol="raft",
    ),
    _bug(
        "final_decisions",
        "no-candidate-is-kept",
        "a recovery proposes NOP for every instance without a vote, although it may be decided fast (I8)",
        (_EPAXOS + "recovery.verdict", "if is_never_fast(state, id_, replies):", "if True:"),
    ),
    _bug(
        "left_ballots",
        "fast-beside-a-recovery",
        "a coordinator decides on the fast path after it has joined a recovery (I11)",
        (_EPAXOS + "coordinator", "Phase.PRE or not leading.has_ballot0 or instance.bal:", "Phase.PRE:"),
        (
            _EPAXOS + "coordinator",
            "if acks >= quorums.slow and state.",
            "if not instance.bal and acks >= quorums.slow and state.",
        ),
        # The slow path stays closed. There the replica's own check would stop it before the invariant sees anything.
        (
            _EPAXOS + "coordinator",
            "elif acks >= quorums.slow and (",
            "elif not instance.bal and acks >= quorums.slow and (",
        ),
    ),
    replace(
        _bug(
            "backed_proposals",
            "a-proposal-counts-an-unsynced-answer",
            "the coordinator's own answer completes the majority of a Proposal, although its disk lacks it (E6)",
            (_EPAXOS + "coordinator", "if acks >= quorums.slow and state.", "if acks + 1 >= quorums.slow and state."),
        ),
        needs=("stall",),
    ),
    _bug(
        "true_evidence",
        "one-answer-too-many",
        "a waiting recovery announces one agreeing answer more than it has (I20)",
        (_EPAXOS + "recovery.recoverer", "k=others, dep=", "k=others + 1, dep="),
        n=5,
    ),
    replace(
        _bug(
            "commutation",
            "one-time-for-all-keys",
            "the time of the store never goes back, so a command gets that of another without a conflict (I25)",
            (
                "epaxos.kv.keyspace.store",
                "self.batch_ms = batch.time_ms",
                "self.batch_ms = max(self.batch_ms, batch.time_ms)",
            ),
        ),
        pure=True,
        load="lifetimes",
    ),
)
