"""The load `embedded` of the random test of operations: programs around `open_replica`, over their whole life.

| file | job |
|---|---|
| `lists` | the state machines, and the model of what their users were told |
| `life` | the world: the programs with their writes and reads, and what the manual permits |
| `object_life` | the same world with a replicated object |
| `bounds` | the bounds in bytes and in count that a seed shrinks |
| `positions` | the consumers that keep a text, what a replica must retain, runs of reads, and damaged records |
| `results` | large results |
| `fetches` | half-full disks, crashes and power cuts during a fetch |
| `callers` | callers that do not wait for each other, and give up |
| `short_runs` | a life of hundreds of short runs |
| `host_faults` | no threads, another working directory, and a deleted data directory |
| `bursts` | large writes on narrow links |
| `steps` | the operator, and the checks at the end of a seed |
"""
