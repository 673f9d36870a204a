"""The simulator: whole clusters in virtual time, with faults, load and clocks drawn from one seed.

Some seeds have links of limited bandwidth with queues, or links that lose most messages of some types. A fault may hit
the same replica, link or record twice. In a fifth of the seeds, new commands and retries share submissions.

Seeds in a row run all five protocols and every workload of `--load`. Paxos gets flexible quorums. A quarter of the
seeds write one hot key from distant sites, and their faults hit the scheduled batches in flight. Others crash a replica
right after a snapshot that no majority has confirmed yet. A tenth let a disk hang under writes that a peer reads, break
off that peer's recoveries, and cut the power. A run has only some fifty commands, so seeds also shrink the internal
limits, such as the size of a page of the log. The load `leases` has read leases: clocks drift by 12 %, holders are
frozen or cut off while others write, and clients read at every leaseholder right after each write. The load `overload`
half fills narrow links, and then adds a burst, slower links, a frozen replica or slow disks. It bounds the time until
latency is normal again. The load `timed` renews TTLs under exact clocks, in a fifth of its seeds without faults. No key
may end early or late, and the time of a key must never go back. In seeds with the fault `busy`, turns and messages cost
CPU time.

A seventh of the seeds damage stored records, at replicas that run or are down. No running replica may stop for one, and
each must be repaired or reported. The voters without damage must serve if they are a quorum; under a leader, at the
latest once the damaged replicas are paused. Under EPaxos any quorum must serve, if one of its voters can read each
command.

Safety invariants must hold during the faults. Then all faults are healed, and the cluster must quiesce within a bounded
time: no client waits, every replica has executed every command, and its counters of commands in flight are 0. One
frozen replica, hung disk or partition may outlast the other faults, and the remaining replicas must serve meanwhile. A
replica that catches up may be sent at most three times the state, plus 1 MB. `testing/invariants/` sorts the invariants
by protocol. The strongest ones know nothing of the protocol. They check linearizability: one order, which respects real
time, explains every reply. Others read the disks of all replicas at each decision and each answer. So a vote that is
counted or sent too early shows without a power cut.
"""
