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
"""
