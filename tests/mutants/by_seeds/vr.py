"""Bugs in Viewstamped Replication."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant, of_leader

VR: Final[tuple[Mutant, ...]] = (
    of_leader(
        "vr-own-log",
        "the new primary starts the view with its own log",
        ("elect", "(each[1].normal, each[1].op)", "each[0] == state.me"),
        n=3,
    ),
    of_leader(
        "vr-old-operation-kept",
        "a state transfer skips the operations whose numbers the log has",
        ("state", "if not self.log.holds(op, entry.term):", "if op > self.log.last:"),
        n=3,
    ),
    of_leader(
        "vr-cut-before-the-transfer",
        "a state transfer begins by cutting the log to the commit number, as in the paper",
        ("state", "max(self.matched, op)\n", "max(self.matched, op)\n        self.cut(self.matched)\n"),
        n=3,
        inside=True,
    ),
    of_leader(
        "vr-normal-without-the-log",
        "a replica is normal in a view before it has the log of that view",
        ("state", " and self.matched >= self.goal:", ":"),
        n=3,
        inside=True,
    ),
    of_leader(
        "vr-transfer-counted",
        "the primary counts the copies of a backup that is not normal",
        ("lead", "counts=False", "counts=True"),
        n=3,
        inside=True,
    ),
    of_leader(
        "vr-ok-before-saving",
        "PrepareOK leaves before the operation is durable",
        ("follow", "round=round_))", "round=round_), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "vr-commit-unproved",
        "a backup commits operations that it has from an earlier view",
        ("follow", "min(commit, self.state.matched)", "min(commit, self.state.log.last)"),
        n=3,
    ),
    of_leader(
        "vr-recovering-for-ever",
        "a recovering replica joins no view change, so a restart of all is the end",
        (
            "elect",
            "        self._stand(Role.CANDIDATE, view)\n",
            "        if state.role is Role.RECOVERING: return\n        self._stand(Role.CANDIDATE, view)\n",
        ),
        n=3,
    ),
)
