"""The random test of operations: an operator runs command lines against whole replicas, and makes mistakes.

A seed draws a cluster, its features and a few steps. Everything runs in one thread and in virtual time,
`epaxos replica` included.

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
| `first_write` | the check of the first write after each start of an embedded replica |
| `seeds`, `aftermath` | the run of one seed, and the checks at its end |
"""
