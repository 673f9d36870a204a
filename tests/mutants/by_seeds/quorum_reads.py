"""Bugs in reads that skip the log, and in the order of the reads of one connection."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant

_READS: Final = "epaxos.protocols.epaxos.reads"
_CONNECTIONS: Final = "epaxos.engine.batching.connection_order"


def _bug(name: str, story: str, edit: tuple[str, str, str], n: int = 3) -> Mutant:
    return Mutant(name=name, story=story, edits=(edit,), n=n)


READS: Final[tuple[Mutant, ...]] = (
    _bug(
        "read-by-a-minority",
        "a read is served with one answer less than a quorum",
        (_READS, ">= self.state.quorums.slow:", ">= self.state.quorums.slow - 1:"),
    ),
    _bug(
        "read-ignores-answers",
        "a read waits only for the conflicts that its own replica knows",
        (_READS, "join(asked.dep, message.dep)", "asked.dep"),
    ),
    _bug(
        "read-before-execution",
        "a read is answered before its dependencies have executed",
        ("epaxos.engine.runner", "if self.executor.reached(serve.order, proposed.batch):", "if True:"),
    ),
    _bug(
        "write-overtakes-a-read",
        "a write does not wait for an unlogged read of its connection",
        (_CONNECTIONS, "if proposed.kind & kind & READS:", "if proposed.kind & READS:"),
    ),
    _bug(
        "reads-in-any-order",
        "an unlogged read is answered before an earlier read of its connection",
        ("epaxos.engine.batching.in_flight", "self.connections.deferred(proposed)", "[]"),
    ),
    _bug(
        "logged-reads-in-any-order",
        "a logged read is proposed while an earlier read of its connection is unanswered",
        (_CONNECTIONS, "slice_.packed if kind & READS else as_exclusive(slice_.packed)", "slice_.packed"),
    ),
    _bug(
        "stale-before-its-write",
        "a stale read is answered before an earlier command of its connection",
        ("epaxos.engine.apply.stale_reads", "if self._connections.is_behind(slice_):", "if False:"),
    ),
)
