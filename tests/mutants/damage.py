"""Bugs in what a replica does about a damaged record, each with the scenario file that detects it."""

from __future__ import annotations

from typing import Final

from epaxos.testing.mutants import Mutant

_ROWS: Final = (
    (
        "epaxos/a-damaged-decision",
        "damage-for-ignorance",
        "a replica that cannot read a decision answers a recovery as if it had never seen the id",
        (
            "protocols.epaxos.accept",
            "            with suppress(SpoiledRecord):",
            "            try:\n"
            "                state.touch(id_)\n"
            "            except SpoiledRecord:\n"
            "                state.live[id_] = Instance(id_)\n"
            "            with suppress(SpoiledRecord):",
        ),
    ),
    (
        "epaxos/a-damaged-decision",
        "stopped-by-a-late-message",
        "a message about a decision whose record is damaged stops the replica",
        ("protocols.epaxos.protocol", "except SpoiledRecord:", "except ():"),
    ),
    (
        "epaxos/a-damaged-competitor",
        "validated-past-damage",
        "a validation leaves out a competitor whose record is damaged",
        (
            "protocols.epaxos.recovery.validate",
            "            other = state.get(InstanceId(EPOCH, slot, lane))\n",
            "            try:\n"
            "                other = state.get(InstanceId(EPOCH, slot, lane))\n"
            "            except SpoiledRecord:\n"
            "                continue\n",
        ),
    ),
    (
        "epaxos/a-damaged-competitor",
        "joins-and-cannot-validate",
        "a replica that cannot validate an instance joins each of its recoveries, and none ends",
        ("protocols.epaxos.state", "return key is not None and not", "return False and not"),
    ),
    (
        "epaxos/stranded-by-a-damaged-batch",
        "a-damaged-log-on-offer",
        "a peer is not told that it cannot have the damaged log, and asks for it for ever",
        ("engine.snapshot.checkpoints", "max(self.retention.compacted, self.unreadable)", "self.retention.compacted"),
    ),
    (
        "epaxos/stranded-by-a-damaged-batch",
        "no-snapshot-for-the-stranded",
        "the snapshot of a repair waits for a second holder, which needs that snapshot",
        ("engine.snapshot.send", " or checkpoints.is_stranded", ""),
    ),
    (
        "epaxos/the-last-write-of-a-lane-is-damaged",
        "an-offer-reads-what-it-replaces",
        "the offer of a snapshot reads the last instance of each lane, so a damaged one prevents every offer",
        ("engine.epochs.history", "if slot > (low if isinstance(low, int) else low[lane]):", "if slot:"),
    ),
    (
        "raft/a-damaged-entry",
        "raft-leads-without-the-entry",
        "a leader counts on a follower that waits for an entry which it cannot read",
        ("protocols.leader.leadership", "progress.unreadable = progress.next", "pass"),
    ),
    (
        "paxos/a-damaged-vote",
        "paxos-damage-for-a-gap",
        "a report leaves out a vote whose record is damaged",
        (
            "protocols.paxos.state",
            'for key, _ in scan_garbage(self._view, entry_key(first), b"m"))',
            'for key, size in scan_garbage(self._view, entry_key(first), b"m") if size)',
        ),
    ),
    (
        "paxos/a-damaged-proposer",
        "paxos-leads-those-who-wait",
        "a leader counts on followers that all wait for an entry which it cannot read",
        ("protocols.leader.leadership", "can_elect or ", ""),
    ),
    (
        "paxos/a-damaged-proposer",
        "paxos-preempts-for-damage",
        "an acceptor that cannot read a vote preempts a proposer that would win without it",
        (
            "protocols.paxos.elect",
            "self._shorten_timeout(self.state.election_us() // 2)",
            "self.campaign(is_invited=False)",
        ),
    ),
    (
        "paxos/a-damaged-leader-stays",
        "paxos-resigns-without-a-successor",
        "a leader with a damaged entry resigns although its followers cannot elect another",
        ("protocols.leader.leadership", "can_elect or ", "True or "),
    ),
    (
        "raft/a-repair-across-an-epoch",
        "repaired-by-an-epoch-that-has-ended",
        "a repair ends although the protocol of an ended epoch has never stored its compaction",
        ("engine.snapshot.repair", "if not self._is_garbage(key):", "if scc == NEVER and not self._is_garbage(key):"),
    ),
    (
        "vr/a-damaged-operation",
        "vr-stopped-by-a-new-primary",
        "a replica stops when a new primary asks for an operation whose record is damaged",
        ("protocols.vr.elect", "with suppress(SpoiledRecord):", "with suppress():"),
    ),
)
"""(file, name, story, edit)"""

DAMAGE: Final = tuple(
    (file, Mutant(name=name, story=story, edits=((f"epaxos.{module}", old, new),), protocol=file.partition("/")[0]))
    for file, name, story, (module, old, new) in _ROWS
)
