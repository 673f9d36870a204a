"""The summary of many seeds: how much was run, which faults were injected, and which transitions were never made."""

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise

from epaxos.protocols.registry import installed, spec_of
from epaxos.protocols.view import Cell
from epaxos.testing.sim import faults
from epaxos.testing.sim.loads.workload import COMMANDS_MIN
from epaxos.testing.sim.seeds import SeedResult
from epaxos.testing.tolerated import Tolerated


@dataclass(slots=True)
class Summary:
    """The sum of the results that were added."""

    seeds: int = 0
    counted: int = 0
    """The number of seeds with at least 50 commands and three kinds of fault."""
    commands: int = 0
    turns: int = 0
    steps: int = 0
    messages: int = 0
    lives: int = 0
    resumed: int = field(default=0, kw_only=True)
    installed: int = field(default=0, kw_only=True)
    snapshots: int = field(default=0, kw_only=True)
    forgotten: int = field(default=0, kw_only=True)
    changes: int = field(default=0, kw_only=True)
    protocol_changes: int = field(default=0, kw_only=True)
    changing_seeds: int = field(default=0, kw_only=True)
    """The number of seeds with several changes."""
    retired: int = field(default=0, kw_only=True)
    excused: Counter[str] = field(default_factory=Counter, kw_only=True)
    recoveries: int = 0
    instances: int = 0
    nops: int = 0
    undecided: int = 0
    sim_us: int = 0
    cpu_s: float = 0.0
    settings: Counter[str] = field(default_factory=Counter)
    struck: Counter[str] = field(default_factory=Counter)
    cells: dict[str, Counter[Cell]] = field(default_factory=dict)
    """By protocol."""
    violations: list[tuple[int, str]] = field(default_factory=list)
    """(seed, violation)."""

    def add(self, result: SeedResult) -> None:
        """Count one more seed."""
        self.seeds += 1
        self.counted += result.counts
        self.commands += result.commands
        self.turns += result.turns
        self.steps += result.steps
        self.messages += result.messages
        self.lives += result.lives
        self.resumed += result.resumed
        self.installed += result.installed
        self.snapshots += result.notes.get("snapshot_kept", 0)
        self.forgotten += result.notes.get("forget", 0)
        self.changes += len(result.epochs[1:])
        self.protocol_changes += sum(before != after for before, after in pairwise(result.epochs))
        self.changing_seeds += len(result.epochs) > 2
        self.retired += result.notes.get("retired", 0)
        self.recoveries += result.recoveries
        self.instances += result.instances
        self.nops += result.nops
        self.undecided += result.undecided
        self.sim_us += result.sim_us
        self.cpu_s += result.cpu_s
        self.settings[f"{result.protocol} n={result.n}"] += 1
        self.struck.update(result.struck)
        self.excused.update(result.excused)
        if result.protocol in installed():
            self.cells.setdefault(result.protocol, Counter()).update(result.cells)
        self.violations += [(result.seed, what) for what in result.violations]

    def never_visited(self) -> dict[str, list[str]]:
        """Return, by protocol, the reachable transitions that none of these runs covered."""
        return {
            protocol: sorted(map(str, spec_of(protocol).view().cells - visited.keys()))
            for protocol, visited in sorted(self.cells.items())
        }

    def as_json(self) -> dict[str, object]:
        """Return everything as plain values."""
        plain = (
            *("seeds", "counted", "commands", "turns", "steps", "messages", "lives", "recoveries", "instances"),
            *("changes", "protocol_changes", "changing_seeds", "retired"),
            *("resumed", "installed", "snapshots", "forgotten", "nops", "undecided", "sim_us", "cpu_s", "violations"),
        )
        return {
            **{name: getattr(self, name) for name in plain},
            "settings": dict(sorted(self.settings.items())),
            "struck": dict(sorted(self.struck.items())),
            "excused": {outcome.label: self.excused[outcome.label] for outcome in Tolerated},
            "cells": {
                protocol: {str(cell): count for cell, count in sorted(cells.items())}
                for protocol, cells in sorted(self.cells.items())
            },
            "never_visited": self.never_visited(),
        }

    def __str__(self) -> str:
        speed = self.sim_us / 1e6 / self.cpu_s if self.cpu_s else 0.0
        each = 1000 * self.cpu_s / self.seeds if self.seeds else 0.0
        lines = [
            f"{self.seeds} seeds ({_listed(self.settings)}), {self.counted} of them with {COMMANDS_MIN} commands and"
            f" {faults.KINDS_MIN} kinds of fault; {each:.0f} ms of computing a seed",
            f"{self.commands} commands, {self.steps} protocol steps in {self.turns} turns, {self.messages} messages,"
            f" {self.lives} incarnations, {self.recoveries} recoveries",
            f"{self.instances} instances decided, {100 * self.nops / max(1, self.instances):.1f} % of them Nop",
            f"{self.snapshots} snapshots kept, {self.resumed} restarts from one, {self.installed} from a peer's;"
            f" {self.forgotten} garbage collections",
            f"{self.changes} changes of epoch, {self.protocol_changes} of protocol, several in {self.changing_seeds}"
            f" seeds; voters pulled {self.retired} Stops",
            f"{self.sim_us / 3.6e9:.2f} simulated hours, {speed:.0f} for each hour of computing",
            f"struck: {_listed(self.struck)}",
            *(self._covered(protocol) for protocol in sorted(self.cells) if spec_of(protocol).view().cells),
        ]
        lines.append(f"excused: {len(+self.excused)} of the {len(Tolerated)} outcomes in epaxos.testing.tolerated")
        lines += (f"{count:8} {each.label}: {each.value}" for each in Tolerated if (count := self.excused[each.label]))
        lines.append(f"{len(self.violations)} violations")
        return "\n".join(lines)

    def _covered(self, protocol: str) -> str:
        known, never = spec_of(protocol).view().cells, self.never_visited()[protocol]
        text = f"{protocol}: {len(known) - len(never)} of {len(known)} (phase, message) visited"
        return text + (f"; never: {', '.join(never)}" if never else "")


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
