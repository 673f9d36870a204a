"""The load `store`: clients of the store work while faults overlap, and each workload checks what they were told.

| files | job |
|---|---|
| `calls`, `users` | a command with its outcome; native clients and plain connections that make them |
| `sites` | the world: replicas that serve in one of three ways, and the events that may lose a popped element |
| `troubles` | the faults of the weather and the steps of the operator, some of them aimed at a moment |
| `steps` | the run of one seed |
| `workload` | what all workloads share |
| `appends`, `bank`, `counters`, `scans`, `lifetimes` | transactions, `WATCH`, retries, `SCAN`, and TTLs |
| `queues`, `priorities`, `moves`, `streams` | blocking commands |
| `locks`, `watches`, `messages` | `Client.lock`, `Client.watch`, and subscribers |

Under the load `store`, native clients and plain Redis connections run one or two workloads, and each workload checks
what its clients were told. A seed costs about a second of CPU time.

    python -m tests.search operations --load store --seeds 1..3

A seed draws:

- cluster: any protocol; `epaxos replica`, or in a third of the seeds `serve_clients`, with a factory or without;
  Sentinel mode; local reads
- native clients: with or without a session, FIFO, unordered, with timeouts; their callers give up at any moment
- plain connections: RESP2 or RESP3, ordered or not; they pipeline, read slowly, half-close and give up
- weather: cut links, a replica that must fetch, freezes, full memory, full or hung disks; connections of clients that
  fall silent, or break as a reply is sent
- operator, meanwhile: stops and power cuts, removals, new members and disks, read replicas, changes of protocol and
  leases

Most faults are aimed at a moment: a command or a pop is under way, or a popped element waits to be sent. A fifth of the
seeds have no fault at all, since a fault excuses a push-back.

The workloads, and what they check:

- appends: commands, `MULTI`, `WATCH` and scripts, also in two tries, are strictly serializable; pipelines and FIFO
  clients keep their order
- bank: transfers under `WATCH` keep the sum
- counters: a retried write takes effect once, and has its own reply
- scans: `SCAN` returns each key that stays once
- lifetimes: no key ends early or late, and its time never goes back
- queues: each job is sent to one client or stays; no client stays blocked beside a job
- priorities: pops on overlapping lists are linearizable while every pop has its reply
- moves: `BLMOVE` loses no job under any fault
- streams: readers get each entry in order; a group gives it out once, and keeps it pending
- locks: the blocks of `Client.lock` never overlap, with wires that delay up to the TTL and fall silent; tokens grow
- watches: a cache that follows `Client.watch` is right at the end
- messages: subscribers hear one order, without a gap

A job counts as delivered once the replica has sent its whole reply. It may be lost only if its replica held it at a
crash or a fetch, or at a stop or a removal while cut off. Each such pop excuses the three jobs that it can have taken.
Each checker has a mutant in `test_store_load.py` that it must find.

The load draws no users, TLS, large values, narrow links or restores, and neither `AsyncioClient` nor `SyncClient`.
"""
