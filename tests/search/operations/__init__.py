"""The random test of operations: an operator runs command lines against whole replicas, and makes mistakes.

A seed draws a cluster, its features and a few steps. Everything runs in one thread and in virtual time,
`epaxos replica` included.

A mistake with files, ports or exit codes loses data as surely as one in a protocol, and features fail where they meet.
Calls of `Replica` on virtual disks would skip the choice of a replica, the files and the exit codes, and `recover`
needs directories. With real processes, a seed would take minutes and could not be replayed. So the real command lines
run, with their sockets and clocks replaced from outside: arguments for those would exist only for this test.

| files | job |
|---|---|
| `hosts`, `directory_store`, `system`, `commands`, `objects` | the virtual machines, and their programs |
| `network`, `connection`, `agenda` | their ports and paths, on the TCP of `virtual/network.py` |
| `ledger`, `cluster`, `world` | the model: what each command reported, and what is broken |
| `changes`, `leases`, `backups`, `keys`, `health` | the commands of the operator, with the checks of their reports |
| `faults`, `accidents`, `divergence`, `findings` | the faults and mistakes, with their remedies |
| `neighbours` | clients and links that misbehave at one site |
| `embedded/` | the second load: programs around `open_replica`, with an operator and users of their own |
| `bootstraps/` | the loads `first_starts` and `bootstraps`: new clusters, late sites and empty directories |
| `older` | the bootstrap of an older release, which a majority may do |
| `store/` | the fourth load: clients of the store, under faults that overlap |
| `contention` | the load of that name: a hot key that comes and goes, during restarts and changes of members |
| `first_write` | the check of the first write after each start of an embedded replica |
| `seeds`, `aftermath` | the run of one seed, and the checks at its end |

Each seed of `python -m tests.search operations` runs the loads `keys`, `embedded`, `first_starts`, `bootstraps`,
`store`, `contention` and `service`. `first_starts` takes a new cluster without `cluster_id` through crashes, wrong
files and emptied directories. `bootstraps` takes such a cluster of an older release through late starts and unmounted
volumes. The rest of this text describes `keys`.

A seed draws:

- features, in any combination: a protocol, local reads, users, locks, expiring keys, near replicas, and a replicated
  object in the place of the store; an object has no users, near replicas or steps on keys
- operations: changes of members, protocol, leases and users, `--settle`, read replicas, moved disks, rolling restarts,
  `backup`, `restore`, `restore --prefix`, `recover`, `reset-state`, `health`
- mistakes: stale or broken files; old, foreign or wiped directories; deleted keys; a learner without its password or
  client port; a restore alongside the old cluster
- faults: full, hung or damaged disks, full or damaged memory, wrong clocks, slow, one-way or half-open links, full
  client ports, frozen leaseholders, and a crash at any step of a command; often twice at one host
- slow work: restarts and changes of the members during a snapshot, a compaction or a fetch

A small model knows what each command reported: writes, keys, locks and tokens, users, and the voters, protocol and
lease table that the outcomes allow. It checks these promises:

- No acknowledged write is lost, no rejected one is applied, no held lock is given away, and no token is given twice.
- No read misses a write that a client has seen before.
- A change that is reported as done has happened, and a refused one never happens. No change stops a cluster that
  served.
- A healthy cluster refuses no valid change, and no unhealthy learner is promoted.
- A backup has every earlier write. So has a recovery that is called complete, and no later command makes its file
  worse.
- `restore --prefix` writes exactly the keys that it reports, and that its dry run promised.
- `health` says whether writes succeed, and `health --without` whether they do after a stop. It names a fault with its
  remedy.

At its end a seed heals all faults. If a quorum of disks is left, everything that is on must work again:

- Within 20 s: every voter serves and has all writes; a stale read is at most 3 s old; users have the rights of the file
- Within 120 s, if all voters are there: every leaseholder reads locally, and `health` is not green while one is revoked
- Within 20 s more: both ends of each link agree on what they announce; near replicas batch in rounds; a backup
  succeeds; `health` is green

Then half of the seeds let a *bad neighbour* loose at one site, under a small memory limit. No write of another site may
fail, and their median may at most double, plus 30 ms. With a bad link, they write in turn, and must serve again within
20 s. They write at once only beside a leader that drops large packets. Processor time is free in virtual time, so slow
commands are not part of this test.

The neighbours:

- stops reading: subscribers, watchers, blocked clients, a backup, huge replies
- hoards: open transactions, watched keys, unfinished commands
- floods: a pipeline, scripts, sessions, connections
- a link: drops large packets, or works in one direction
"""
