"""Every outcome that the simulator or a checker lets pass although it is not the best one, each with its reason.

A reason must be one that a user would accept, and the manual must tell of the outcome. Code that lets something pass
counts it in `Record.tolerated`, and `epaxos sim --seeds` prints the counts. A count that jumps shows a fault which an
outcome of this list is hiding.

The random test of operations (`operations/`) runs no invariants of the simulator, and counts nothing. It lets pass:

- A wrong verdict of `epaxos health` for `health.WITHIN_S`, since replicas notice a fault only after a timeout.
- A green verdict despite slow links, a hung disk or a wrong clock, if every voter takes writes all the same.
- A degraded verdict in a healthy cluster while a read lease returns, which takes up to a minute.
- Reordered and rejected writes in a state that `epaxos recover` has salvaged from a minority. It says so.
"""

import enum


class Tolerated(enum.Enum):
    """An outcome, and why it is not a violation."""

    UNKNOWN_OUTCOME = "a command's outcome is unknown: its replica died, or its client gave up. It counts at most once"
    REJECTED = "a command is rejected, as without a quorum or on a full disk. Unless it only reads, it never executes"
    ASKED_AGAIN = "after the faults, a command fails and a later one succeeds: an election or a fetch was under way"
    LOG_TRUNCATED = "a consumer of the log misses entries that compaction has deleted, and is told so"
    UNDECIDED_HISTORY = "a key's history is too contended to search. The order of execution is still checked"
    LOST_RESULTS = "replicas with databases differ in the results kept for retries: a restart keeps only so many bytes"
    UNNOTICEABLE_DISK = "an old copy of a disk is not tried: neither its identity nor a peer has seen a newer one"
    SLOW_LEASE = "a run gets two more leases of time: a write waits for the lease of a silent holder"
    SLOW_WINDOW = "a run gets a round trip for each command or NOP that a replica lacks: its tiny window holds one"
    SLOW_PIN = "a repair takes up to a minute longer: it waits for the pin of a peer that was fetching a snapshot"

    NEEDED_RECORD = "a record is not damaged while its replica has yet to execute it. That replica would have to stop"
    REFUSED_START = "a replica does not start: it needs a damaged record, or has a damaged key. It must be replaced"
    STOPPED_BY_INSTALL = "likewise, when it installs a peer's snapshot, which is a restart"
    STAYS_REPORTED = "damage that no checkpoint repairs stays, as to a term, a key or a plain log. It is reported"
    FAILED_CONSUMER = "a consumer of the log gets an error for a damaged record, until it is compacted or skipped"
    PAUSED = "under a leader, the others serve only once damaged replicas are paused, as `epaxos health` advises"
    NO_SOUND_QUORUM = "commands wait for a silent replica, since the others lack a record, or under a leader a quorum"
    NO_SOUND_COPY = "all voters' copies of a command are damaged. A user would restore a backup from memory"

    @property
    def label(self) -> str:
        """Its name in summaries."""
        return self.name.lower()
