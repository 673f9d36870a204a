"""The load `bootstraps` of the random test of operations: which replicas may link, in a cluster without `cluster_id`.

| file | job |
|---|---|
| `sites` | the world: programs, their directories, and the history that each table of disks has acknowledged |
| `steps` | the operator's late starts, unmounted volumes and upgrades |
| `remedy` | the end of a seed: the operator follows the messages, and finds every acknowledged write |
"""
