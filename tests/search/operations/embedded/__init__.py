"""The load `embedded` of the random test of operations: programs around `open_replica`, over their whole life.

| file | job |
|---|---|
| `lists` | the state machines, and the model of what their users were told |
| `life` | the world: the programs with their writes and reads, and what the manual permits |
| `object_life` | the same world with a replicated object |
| `service` | the load of that name: an object with requests, tasks and projections |
| `bounds` | the bounds in bytes and in count that a seed shrinks |
| `positions` | the consumers that keep a text, what a replica must retain, runs of reads, and damaged records |
| `results` | large results |
| `fetches` | half-full disks, power cuts and damage during a fetch |
| `upgrades` | the last release's cluster version, and `finish-upgrade` at any moment |
| `callers` | callers that do not wait for each other, and give up |
| `workers` | a program without a replica, which writes and follows through `connect` |
| `short_runs` | a life of hundreds of short runs |
| `host_faults` | no threads, another working directory, and a deleted data directory |
| `bursts` | large writes on narrow links |
| `steps` | the operator, and the checks at the end of a seed |

Under the load `embedded`, each host runs a program around `open_replica`, and the operator calls the methods of
`Replica`. A seed takes two to five steps, and costs one or two seconds of CPU time.

    python -m tests.search operations --load embedded --seeds 1..3

A seed draws:

- program: a plain log, or a `VersionedMachine` with or without a database and a name; `local_reads` at every start. One
  seed in seven has a replicated object
- sizes: results on both sides of shrunken bounds, and more than a disk's queue holds; a log that retains nothing, a few
  checkpoints or all; long runs of only reads
- fetches: a replica is away while all other voters get new disks, or an object's method is edited; its disk is 30 to 70
  % full, and it or its peers crash meanwhile; a fetched page, the record of a gap or an old record is damaged
- upgrades: three seeds in ten begin at the last release's cluster version; it may rise while a replica is away
- cluster: any protocol, one to five voters and a read replica; a minority of the sites may start late
- deploys: a new `machine_version` or `snapshot_version`: everywhere, in part, or in part and back; a `load` that knows
  no later format; limits that rise one site at a time, with large commands
- operations: changes of members and protocol, new disks, backups, `recover`, and a restore of any earlier backup
- mistakes: a start with old code, or without the machine; a restore or a new disk in the middle of a deploy
- faults: stalls of up to a minute in `apply`, `save`, `load` or the whole process; broken links; bursts on narrow
  links; a lasting overload of a minority; full or hung disks; power cuts, in which the database loses commits
- callers: of every method that waits; they overlap, and give up at any moment; a crowd at a site that starts before its
  peers; a hundred lists that are cancelled within a round trip
- workers: of a plain log or an object; dozens of writes at once, and a follower, while a replica or the quorum fails
- consumers: by a text, also past a damaged record; they follow the log or read it to its end, and move between replicas

The model checks what a user would:

- Each acknowledged write takes effect once, with its result and in its order. No rejected write takes effect.
- No read misses a write that was acknowledged or read before. A replica without its machine answers no read, and as a
  voter it fails `health`.
- A version switches only when every voter and every connected read replica runs it. Only outdated code stops.
- A site goes back to an older format while a voter runs it. Without one, it serves correctly, stops, or raises an
  alarm.
- Each consumer gets every entry once and in order. No two entries have one id. No entry has two offsets, unless a state
  machine's backup lacks its checkpoint. A position is refused only where the guarantees allow it. At its own disk, the
  replica must really lack a later entry.
- Each entry has its result, unless that is too large to be promised. Each replica retains as much as its limit says.
- A cancelled call ends at once. One seed in 100 consists of 200 short runs, which all write. No task, thread,
  connection or file piles up. No seed ends with more sessions than its sites explain.
- Within 30 s of the last fault, every site serves and every change is made. One hung disk keeps no other voter out.
"""
