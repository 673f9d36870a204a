"""The random test of operations: an operator runs command lines against whole replicas, and makes mistakes.

A seed draws a cluster and a few steps. Everything runs in one thread and in virtual time, `epaxos replica` included.

| files | job |
|---|---|
| `hosts`, `store`, `system`, `commands` | the virtual machines on which the command lines run |
| `network`, `connection`, `agenda` | the virtual TCP between them |
| `ledger`, `cluster`, `world` | the model: what was acknowledged, which disks vote, and what is broken |
| `changes`, `backups`, `health`, `divergence`, `mishaps`, `accidents` | the steps, with the checks of their reports |
| `seeds` | the run of one seed |
"""
