"""Bugs in what a replica does about a damaged record, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_ROWS: Final = (
    (
        "epaxos/a-damaged-decision",
        "damage-for-ignorance",
        "a replica that cannot read a decision answers a recovery as if it had never seen the id",
        (
            "protocols.epaxos.acceptor",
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
            "            yield InstanceId(EPOCH, slot, lane)\n",
            "            try:\n"
            "                state.get(InstanceId(EPOCH, slot, lane))\n"
            "            except SpoiledRecord:\n"
            "                continue\n"
            "            yield InstanceId(EPOCH, slot, lane)\n",
        ),
    ),
    (
        "epaxos/a-damaged-competitor",
        "joins-and-cannot-validate",
        "a replica that cannot validate an instance joins each of its recoveries, and none ends",
        ("protocols.epaxos.state", "return key is not None and self._lacks(key)", "return False"),
    ),
    (
        "epaxos/a-borrowed-decision",
        "nothing-borrowed",
        "a replica abstains until its repair ends, whose checkpoint waits for that very recovery",
        ("protocols.epaxos.query", "(ids := sorted(self.state.unreadable))", "(ids := [])"),
    ),
    (
        "epaxos/many-borrowed-decisions",
        "borrows-one-at-a-time",
        "each damaged record costs another attempt of the recovery, and a key waits for minutes",
        ("protocols.epaxos.recovery.validate", "state.find_unreadable(ids)", "pass"),
    ),
    (
        "epaxos/stranded-by-a-damaged-batch",
        "an-unchecked-state-on-offer",
        "a repair sends a peer to a snapshot that no other replica has compared",
        ("engine.snapshot.checkpoints", "deleted = self.retention.replaced", "deleted = manifest.number"),
        ("engine.snapshot.send", "if not message.number and isinstance(message, FetchAny):", "if not message.number:"),
    ),
    (
        "raft/a-stranded-follower",
        "a-follower-stays-stranded",
        "a leader with a quorum lets a follower wait for ever at a damaged entry",
        ("protocols.leader.leadership", "and self._strands_a_follower():", "and False:"),
    ),
    (
        "epaxos/a-repair-misses-an-announcement",
        "confirmed-and-never-compacted",
        "a repair relies on a snapshot that an earlier incarnation has confirmed, which compaction does not count",
        ("engine.snapshot.repair", "min(held, self._checkpoints.confirmation.holders.common())", "held"),
    ),
    (
        "raft/a-finding-ends-on-proof",
        "repaired-by-the-page-cache",
        "a finding ends because a read passes, although a scrub has seen the disk",
        ("engine.snapshot.repair", "self.pending.keys() - self._named", "self.pending"),
    ),
    (
        "raft/a-finding-ends-on-proof",
        "repaired-by-a-failed-scrub",
        "a finding ends because a scrub has not got as far as its record",
        ("engine.snapshot.repair", "if item.is_whole:", "if True:"),
    ),
    (
        "raft/a-finding-ends-on-proof",
        "repaired-by-a-scrub-alone",
        "a finding ends although reads still get a damaged page from the cache",
        ("engine.snapshot.repair", "if not is_corrupt(self._epoch_log.log, key):", "if True:"),
    ),
    (
        "raft/a-damaged-key",
        "a-damaged-key-for-a-gap",
        "a record with a damaged key passes for missing",
        ("storage.records", "if written != key:", "if False:"),
    ),
    (
        "raft/a-damaged-key",
        "a-damaged-key-is-repaired",
        "a replica reports a repair, although its damaged key keeps it from starting",
        ("engine.snapshot.repair", "(item.is_incurable or is_full)", "is_full"),
    ),
    (
        "raft/a-start-past-damage",
        "a-start-reads-all-entries",
        "a start is refused for an entry that only a peer could need",
        ("protocols.leader.member", "self._save(((SUMMARY_KEY, cbor.dumps(summary)),), (), urgent=False)", "pass"),
    ),
    (
        "raft/a-start-past-damage",
        "a-summary-without-terms",
        "a start that passes over entries forgets their terms",
        ("protocols.leader.member", "self.log.terms(checkpoint)", "()"),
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
        ("protocols.leader.leadership", "if progress.unreadable != progress.next:", "if False:"),
    ),
    (
        "paxos/a-damaged-vote",
        "paxos-damage-for-a-gap",
        "a report leaves out a vote whose record is damaged",
        (
            "protocols.paxos.state",
            'for key, _ in scan_keys(self._view, entry_key(first), b"m"))',
            'for key, size in scan_keys(self._view, entry_key(first), b"m") if size)',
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
        ("engine.snapshot.repair", "or not self._is_garbage(key):", "or scc == NEVER and not self._is_garbage(key):"),
    ),
    (
        "vr/a-damaged-operation",
        "vr-stopped-by-a-new-primary",
        "a replica stops when a new primary asks for an operation whose record is damaged",
        ("protocols.vr.elect", "with suppress(SpoiledRecord):", "with suppress():"),
    ),
)
"""(file, name, story, edit, …)"""

DAMAGE: Final = tuple(
    (
        file,
        Mutant(
            name=name,
            story=story,
            edits=tuple((f"epaxos.{module}", old, new) for module, old, new in edits),
            protocol=file.partition("/")[0],
        ),
    )
    for file, name, story, *edits in _ROWS
)
