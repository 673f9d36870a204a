"""Bugs in read leases that seeds find. `tests/mutants/leases.py` has one for every rule, each with its scenario."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant


def _bug(name: str, story: str, module: str, old: str, new: str, protocol: str = "epaxos") -> Mutant:
    edits = ((f"epaxos.engine.leases.{module}", old, new),)
    return Mutant(name=name, story=story, edits=edits, protocol=protocol, n=3, load="leases")


LEASES: Final[tuple[Mutant, ...]] = (
    _bug(
        "lease-without-a-wait",
        "a leased write executes before its leaseholders have seen it",
        "epoch",
        "if not holders:",
        "if True:",
    ),
    _bug(
        "lease-for-ever",
        "a leaseholder reads locally however old its lease is",
        "lease",
        "self._trusted_us = lease_us * 3 // 4",
        "self._trusted_us = 1 << 62",
    ),
    _bug(
        "lease-on-dirty-keys",
        "a leaseholder reads a key of which it has seen an unexecuted write",
        "dirty",
        "self.keys.update(keys)",
        "keys = ()",
    ),
    _bug(
        "lease-after-its-revocation",
        "a leaseholder reads locally after it is revoked",
        "epoch",
        "if not self._given_up and self.prefixes.held:",
        "if False:",
    ),
)
