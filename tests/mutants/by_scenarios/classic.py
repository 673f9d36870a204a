"""The scenario files of Paxos, VR, Zab and compacted logs, each with the bugs that it must tell of."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant, of_leader

CLASSIC_KNOWN: Final = (
    ("paxos/chosen-before-its-proposer-died", "paxos-own-value"),
    ("paxos/the-highest-vote-wins", "paxos-lowest-vote"),
    ("paxos/a-gap-becomes-a-nop", "paxos-gap-left-open"),
    ("paxos/a-gap-becomes-a-nop", "paxos-vote-covers-a-gap"),
    ("paxos/an-old-leader-returns", "paxos-learns-an-old-vote"),
    ("paxos/on-disk-first", "paxos-accepted-before-saving"),
    ("paxos/on-disk-first", "paxos-promise-before-saving"),
    ("paxos/each-slot-has-its-own-quorum", "paxos-missing-ignored"),
    ("paxos/a-small-commit-quorum", "paxos-elected-by-a-majority"),
    ("paxos/a-small-commit-quorum", "paxos-elected-by-a-commit-quorum"),
    ("paxos/a-small-commit-quorum", "paxos-quorums-that-only-touch"),
    ("vr/the-primary-fetches-the-best-log", "vr-own-log"),
    ("vr/a-longer-log-at-a-minority", "vr-old-operation-kept"),
    ("vr/no-cut-before-the-transfer", "vr-cut-before-the-transfer"),
    ("vr/only-normal-backups-count", "vr-normal-without-the-log"),
    ("vr/only-normal-backups-count", "vr-transfer-counted"),
    ("vr/only-normal-backups-count", "vr-ok-before-saving"),
    ("vr/an-old-primary-returns", "vr-commit-unproved"),
    ("vr/all-restart-at-once", "vr-recovering-for-ever"),
    ("zab/zookeeper-4643", "zab-epoch-before-history"),
    ("zab/zookeeper-4646", "zab-new-leader-before-saving"),
    ("zab/the-highest-zxid-wins", "zab-highest-id-wins"),
    ("zab/the-highest-zxid-wins", "zab-broadcast-before-sync"),
    ("zab/trunc-of-an-uncommitted-proposal", "zab-diff-for-trunc"),
    ("zab/trunc-of-an-uncommitted-proposal", "zab-trunc-ignored"),
    ("zab/an-old-leader-returns", "zab-ack-epoch-before-saving"),
    ("zab/zookeeper-4646", "zab-ack-before-saving"),
    ("zab/snap", "zab-gap-ignored"),
)
"""(file, mutant of the registry)"""

CLASSIC_RARE: Final[tuple[tuple[str, Mutant], ...]] = (
    (
        "paxos/a-transfer-outlives-a-heartbeat",
        of_leader(
            "paxos-transfer-abandoned",
            "an invited proposer follows the old leader again",
            ("elect", "if is_invited:", "if False:"),
        ),
    ),
    (
        "paxos/duelling-proposers",
        of_leader(
            "paxos-promise-broken",
            "an acceptor promises a ballot below its promise",
            ("synod", "return ballot >= promised", "return True"),
        ),
    ),
    (
        "paxos/duelling-proposers",
        of_leader(
            "paxos-votes-below-its-promise",
            "an acceptor votes in a ballot below its promise",
            ("leader.ballots", "if term < self.state.term:", "if False:"),
        ),
    ),
    (
        "paxos/the-highest-vote-wins",
        of_leader(
            "paxos-partial-report",
            "the last part of a report counts for the whole",
            ("elect", "report.early[message.first] =", "report.early[report.next or message.first] ="),
        ),
    ),
    (
        "paxos/compacted-votes",
        of_leader(
            "paxos-compacted-votes-are-gaps",
            "an acceptor reports nothing for the slots that it has compacted",
            ("elect", "elif not self._lags(message):", "elif True:"),
            ("elect", "state.log.votes(first)", "state.log.votes(max(first, state.log.base + 1))"),
        ),
    ),
    (
        "paxos/a-leader-installs-a-snapshot",
        of_leader(
            "paxos-leads-the-term-of-a-snapshot",
            "a leader that installs a snapshot goes on leading, in the term of that snapshot",
            ("leader.protocol", "self.elect.follow(self.state.term)\n        self.state.install", "self.state.install"),
        ),
    ),
    (
        "vr/a-longer-log-at-a-minority",
        of_leader(
            "vr-longest-log",
            "the new primary takes the longest log, whatever its last normal view",
            ("elect", "(each[1].normal, each[1].op)", "each[1].op"),
        ),
    ),
    (
        "vr/a-late-new-state-ok",
        of_leader(
            "vr-late-transfer-counted",
            "a late NewStateOK counts once its sender is normal",
            ("lead", "counts=False", "counts=peer in self.synced"),
        ),
    ),
    (
        "vr/an-old-primary-returns",
        of_leader(
            "vr-tail-kept",
            "a normal replica keeps old operations after the end of the new log",
            ("state", "            self.cut(self.matched)\n", ""),
        ),
    ),
    (
        "vr/a-hung-disk-hides-its-view",
        of_leader(
            "vr-view-named-before-saving",
            "a view that a hung disk never stores keeps a restarted replica from following the primary",
            ("elect", "NOTHING if state.is_leader else NEWEST", "NOTHING"),
        ),
    ),
    (
        "raft/a-timeout-shrinks-after-a-stall",
        of_leader(
            "raft-timeout-never-shrinks",
            "one stall leaves the cluster without a leader for many times as long",
            ("leader.election", "if self._timeout_us >= 4 * base_us:", "if False:"),
        ),
    ),
    (
        "raft/a-timeout-shrinks-after-a-stall",
        of_leader(
            "raft-stall-of-a-dead-peer-counts",
            "the last, slow answer of a peer that has died sets all later timeouts",
            ("leader.election", "        state.forget_stall(peer)\n", ""),
        ),
    ),
    (
        "vr/a-recovery-needs-its-nonce",
        of_leader(
            "vr-any-nonce",
            "a recovery ends by the answers to an earlier one",
            ("elect", " or message.nonce != self.nonce", ""),
        ),
    ),
    (
        "vr/all-restart-at-once",
        of_leader(
            "vr-view-led-twice",
            "a restarted primary starts its view a second time",
            ("elect", " and not state.is_synced):", "):"),
        ),
    ),
    (
        "vr/one-request-for-a-gap",
        of_leader(
            "vr-gap-asked-each-time",
            "each operation after a gap asks for a state transfer",
            ("follow", "self.state.may_report_gap()", "True"),
        ),
    ),
    (
        "zab/one-report-for-a-gap",
        of_leader(
            "zab-gap-reported-each-time",
            "each proposal after a gap asks for a synchronisation",
            ("follow", ", is_entry=True", ""),
        ),
    ),
    (
        "vr/a-gap-on-a-slow-link",
        of_leader(
            "vr-gap-asked-once",
            "a backup is silent while the operations after a gap arrive",
            ("leader.synced_log", "+ self.heartbeat_us()", "+ 10**9"),
        ),
    ),
    (
        "zab/a-gap-on-a-slow-link",
        of_leader(
            "zab-gap-reported-once",
            "a follower is silent while the proposals after a gap arrive",
            ("leader.synced_log", "+ self.heartbeat_us()", "+ 10**9"),
        ),
    ),
    (
        "zab/a-history-grows-after-the-vote",
        of_leader(
            "zab-votes-trusted",
            "discovery does not compare the histories again",
            ("elect", "<= state.rank for", "> () for"),
        ),
    ),
    (
        "zab/trunc-of-an-uncommitted-proposal",
        of_leader(
            "zab-late-trunc",
            "a late copy of TRUNC drops proposals of the present leader",
            ("follow", "if (message.zxid_epoch, message.counter) == state.zxid:", "if True:"),
        ),
    ),
    (
        "raft/the-term-of-the-base",
        of_leader(
            "raft-base-without-term",
            "a restart forgets the term of the last compacted entry",
            ("leader.entries", "self._terms = [base.term,", "self._terms = [0,"),
        ),
    ),
    (
        "raft/a-late-copy-after-compaction",
        of_leader(
            "raft-once-deleted",
            "a restart forgets which batches the compacted log had, and a late copy takes effect",
            ("leader.dedup", "sorted(self.refused), rows)", "sorted(self.refused), [])"),
        ),
    ),
    (
        "raft/a-refused-batch-stays-refused",
        of_leader(
            "raft-refusals-deleted",
            "a restart forgets which entries had no effect, and applies them",
            ("leader.dedup", "sorted(self.refused), rows)", "[], rows)"),
        ),
    ),
    (
        "raft/a-refusal-after-compaction",
        of_leader(
            "raft-back-before-the-begin",
            "a refusal takes a leader back to entries that it has compacted",
            ("lead", "max(progress.match, log.base)", "progress.match"),
        ),
    ),
    (
        "raft/a-refusal-after-compaction",
        of_leader(
            "raft-sends-the-deleted",
            "a leader compacts entries that it was about to send to a follower again",
            ("leader.protocol", "self.lead.shortened()", "pass"),
        ),
    ),
)
"""Bugs that few seeds show."""
