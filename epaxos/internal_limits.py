"""The limits of the engine and the protocols that are not settings of `cluster.toml`.

A seed of the simulator has some fifty small commands, so it would never reach these values. Seeds and scenario files
therefore shrink them, and so run the code on the far side of each. `node/config/limits.py` has the limits that users
set.
"""

from typing import Final, NamedTuple


class InternalLimits(NamedTuple):
    """The internal limits. All replicas of a cluster must have the same. A replica ships with the defaults."""

    # -- the engine

    round_commands: int = 16
    """The commands, waiting or in the last round, from which on near replicas close batches in rounds."""
    gap_commands: int = 1_024
    """So many undecided commands lengthen the gap between passes as much as one undecided batch."""
    mixed_commands: int = 64
    """The fewest waiting commands with which contended ones and others may share a batch."""
    results_bytes: int = 1 << 22
    """The most results for sessions that one record keeps. After a restart, copies of the other commands are answered
    `Unknown`."""
    batch_reply_bytes: int = 8 << 20
    """A batch is cut where its logged replies are expected to reach this size. Small: a list takes many batches. Large:
    one write takes much of a small disk."""
    unsynced_reply_bytes: int = 8 << 20
    """Execution waits for the disk while logged replies of this size are not durable. Small: most commands wait for a
    sync. Large: the replies overrun the disk's queue."""
    logged_reply_bytes: int = 256 << 20
    """If the replies of one batch are larger, those above 64 KiB may not be logged, since all share one write.
    A log that retains eight times this size takes eight times as much."""
    erased_entries: int = 256
    """The compacted instances that one step of the compactor deletes. Small: an idle or a full replica frees its disk
    slowly. Large: one sync takes long."""
    outdated_marks: int = 256
    """The most applied records that one scan finds to be deleted."""
    cleaner_bytes: int = 8 << 20
    """The most that one step of the cleaner reads to find the records of closed epochs."""

    history_page_bytes: int = 230_000
    """The log that one step reads for a consumer, a backup or a peer. It ends with the SCC that fills it."""
    unindexed_bytes: int = 64 << 20
    """A replica that may retain more of the log stores an index by key. Small: every replica pays for one. Large: the
    first load of a key reads that much."""
    index_step_sccs: int = 16
    """The SCCs that one step adds to the index. Small: many turns. Large: commands wait for a step."""
    index_journal_bytes: int = 1 << 20
    """The index is saved after so much log, where a batch counts 4 KiB more. A start indexes at most that again."""
    index_journals: int = 256
    """A group of the index ends after so many saves, all of which a start reads."""
    index_group_bytes: int = 1 << 20
    """A group also ends at this size, which is written at once. Small: each load of a key looks into many groups."""
    kept_checkpoints: int = 256
    """The most old checkpoints whose places in the log stay in memory, and in each snapshot. The others are looked up
    on the disk. The log is deleted only up to a kept one, so a small number retains more than is asked."""
    compare_us: int = 20_000_000
    """The time between two checkpoints of a program's own machine while the log grows. Small: the state is saved all
    the time. Large: replicas that differ go unnoticed for long."""

    # -- the meter of a link

    noise_us: int = 50_000
    """A ping may exceed the distance by this much, plus the link's jitter, and not count as queued. Small: a pause of a
    process holds back recoveries and resent batches. Large: they are sent into a queue."""
    idle_bytes: int = 1 << 14
    """A link that carries less between two pings is idle, so its round trip has no backlog."""
    stuck_bytes: int = 1 << 18
    """With more in its outbox, a link takes less than it gets, so its round trips say nothing of the route."""

    # -- pulling

    anchor_sccs: int = 1_024
    """The interval at which a source notes its executed ids. These anchors spare it a scan from the last checkpoint."""
    beyond_ids: int = 2_048
    """The most ids above the watermarks that a Pull names. Others may arrive again, and are skipped."""
    pull_part_bytes: int = 60_001
    """The data of one `Pulled`, at most `messages.MAX_PART_BYTES`. The windows of a Pull derive from it."""
    pull_window_bytes: int = 8 << 20
    """The most that one Pull may ask for: at least four parts."""
    staged_bytes: int = 1 << 20
    """The largest record of the SCCs that a voter stages on its disk."""
    trial_us: int = 500_000
    """The time after which the source of a pull or of a snapshot is first judged by its rate. A shorter trial measures
    less well. A longer one keeps a returning voter, and the writes that need its vote, waiting for a narrow link."""

    # -- read leases

    return_leases: int = 10
    """A leaseholder that has given up returns after it has been well for this many lengths of a lease."""
    return_epoch_us: int = 60_000_000
    """The age that an epoch must have before a returning leaseholder ends it. The fixed quorum is repaired only in an
    epoch that lasts for over 30 s."""
    unexecuted_writes: int = 1 << 16
    """The most unexecuted ids for which a voter keeps `Seen` or dirty keys. A leaseholder that needs more gives up."""

    # -- EPaxos

    reserved_slots: int = 8
    """How far a coordinator sets its durable limit ahead of its lane. Small: a PreAccept waits for the sync of a new
    limit. Large: a restart recovers more unused slots."""
    distant_reserved_slots: int = 128
    """The same among distant replicas. Small: commands soon wait for a disk that stalls. Large: as above."""
    recover_slots: int = 1_024
    """The most slots that one Recover may name. A recoverer splits longer ranges."""
    rank_slots: int = 16
    """The consecutive slots of a lane whose recoverers take turns in the same order. Small: one Recover names few
    slots. Large: one replica recovers a whole lane alone."""
    competitors: int = 3_072
    """The most competitors that one answer to Validate names, at most `messages.MAX_INVALID`."""
    gap_ids: int = 64
    """The most ids of a lane that are recovered as gaps at a time."""
    needed_ids: int = 64
    """The most ids of a lane that waiting reads ask for at a time."""
    avoid_us: int = 3_000_000
    """For how long a member that gave no answer is left out of order quorums. It doubles if that happens again soon."""
    repeated_bytes: int = 512
    """The largest batch that Accept and Commit repeat for a peer whose answer to PreAccept is still on its way.
    Repeating a larger one would double the traffic to every replica outside the quorum."""
    catch_up_ids: int = 64
    """The most ids of a lane that a replica requests in one step of catching up, and the most decisions in an answer.
    A replica is behind if it lacks more."""
    catch_up_bytes: int = 256 << 10
    """The most bytes of one answer. The decision that passes the limit is still sent, so requests stay below it."""
    ahead_ids: int = 4_096
    """The most slots above the lowest gap of a lane that are requested."""
    ahead_bytes: int = 16 << 20
    """A lane with more bytes of requested decisions that cannot execute yet waits for the other lanes."""
    remembered_answers: int = 16_384
    """The recent answers to queries that are remembered, so that none is repeated while it may be in flight."""

    # -- protocols with a leader

    follower_bytes: int = 16 << 20
    """The window of a follower that keeps up. Small: long links stand idle. Large: more is repeated after a loss."""
    follower_bytes_min: int = 64 << 10
    """The window after a loss, unless `follower_bytes` is less. One entry of any size may exceed the window."""
    page_bytes: int = 1 << 20
    """The entries that a candidate gets for one request. Small: more round trips. Large: a loss costs more."""
    dedup_numbers: int = 1 << 16
    """The batch numbers that are remembered below the highest of an origin, one bit each. A batch that falls below them
    on its way to the leader is refused instead of being sent again."""
    proposer_lag_slots: int = 64
    """A Paxos acceptor ignores a proposer that lacks more chosen slots, and proposes itself. Small: more duels under
    load. Large: clients wait while the proposer reads and proposes all those slots again."""


INTERNAL_LIMITS: Final = InternalLimits()
