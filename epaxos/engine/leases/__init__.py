"""Read leases: linearizable reads from the state of this replica, for the key prefixes of the epoch's lease table.

A decided write of such a key executes nowhere until each leaseholder has seen it, or the length of a lease has passed.
A leaseholder reads a key locally while it has seen no unexecuted write of it, and knows everything that was decided
more than a lease ago.

Say that Ireland holds `eu:`, and Japan decides `SET eu:a new`. Ireland marks the key *dirty*, stops reading it locally,
and sends `Seen`. Only then does the write execute anywhere. If Ireland is cut off, the write waits for a lease, and
Ireland's lease has run out by then. Either way, no client reads the old value after another has seen the new one.

Nothing here is stored, and no protocol knows of it. `docs/explanation/local-reads.md` has the safety argument.

    local_reads.py   the part that outlasts an epoch: counters, status, shutdown
    epoch.py         the parts of one epoch, and the messages between voters
    leased_keys.py   which leaseholders a batch concerns
    writes.py        decided writes wait for leaseholders
    dirty.py         the keys that a leaseholder may not read
    lease.py         a leaseholder's lease
    leased_reads.py  the reads that it answers
    revocations.py   leaseholders that writes no longer wait for, and their return
"""
