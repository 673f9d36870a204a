"""The node: a running replica, which drives the pure engine with sockets, a disk and a clock.

It holds no rule of a protocol. Read its files in this order:

- `node.py` starts, restarts and stops a replica, and `stop.py` has what a clean stop owes to the peers.
- `incarnation.py` is one run between two restarts. `assembly.py` builds its parts, and `driver.py` runs its turns.
- `replica.py` is the handle that a program gets. `consumer.py` and `key_followers.py` read the log for it.

Each folder imports only the folders above it:

- `config/`: `cluster.toml`, its limits and its reload
- `observe/`: the event log, the metrics, and the verdict of `epaxos health`
- `security/`: TLS, certificates and users
- `monitor/`: the HTTP port
- `peers/`: the links to other replicas, the bootstrap, the rollback check and the cluster version
- `backup/`: backups, restores, and the recovery from a lost majority
- `membership/`: this replica's role, and changes of the members, the protocol and the local reads
- `health/`: readiness, the status, the memory limit and the scrub
- `calls/`: the way of a program's call to the driver, with sessions and retries
- `ports/`: what client ports share, such as the admin commands
- `deploys/`: replicas that run different code
- `embedding/`: `open_replica`, and the client port of a replica inside a program
"""
