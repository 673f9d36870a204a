"""Two loads of the random test of operations: which replicas may link, in a cluster without `cluster_id`.

| file | job |
|---|---|
| `sites` | the world: programs, their directories, and the history that each table of disks has acknowledged |
| `first_starts` | the load of that name: a new cluster amid crashes, wrong files and emptied directories |
| `steps` | the load `bootstraps`: late starts and unmounted volumes in a cluster of an older release |
| `remedy` | the end of such a seed: the operator follows the messages, and finds every acknowledged write |
"""
