"""The databases in which machines keep their state when a seed has the fault `database`."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from epaxos.machines.interface import Database
from epaxos.testing.checkers.record import Applied, Incarnation
from epaxos.testing.invariants import Watch
from epaxos.testing.invariants.probes import WatchedMachine
from epaxos.testing.sim.forks import pick


class Commit(NamedTuple):
    """The content of a database at one commit."""

    sccs: int
    state: tuple[bytes, ...]
    log: tuple[Applied, ...]
    """The execution log of the machine at that commit."""


class WatchedDatabase(Database):
    """The database of one replica, through many incarnations. Any crash may set it back to an earlier commit, or empty
    it."""

    def __init__(self, rng: Random, watch: Watch) -> None:
        self._rng = rng
        self._watch = watch
        self._commits: list[Commit] = []
        self._incarnation: Incarnation
        self._machine: WatchedMachine

    def open(self, incarnation: Incarnation, machine: WatchedMachine) -> None:
        """Begin an incarnation, and give the new machine the state that the crash has left."""
        self._incarnation, self._machine = incarnation, machine
        lost = min(len(self._commits), pick(self._rng, (0, 0, 0, 1, 2, 5, 20, len(self._commits))))
        del self._commits[len(self._commits) - lost :]
        if self._commits:
            machine.resume(self._commits[-1].state, self._commits[-1].log)

    def committed(self) -> int:
        return self._commits[-1].sccs if self._commits else 0

    def commit(self, sccs: int) -> None:
        for hook in self._watch.committed:
            hook(self._incarnation, sccs)
        self._commits.append(Commit(sccs, tuple(self._machine.save()), tuple(self._machine.log)))
