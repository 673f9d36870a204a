"""The shell, which drives the pure engine with sockets, a disk and a clock. It holds no rule of a protocol.

Begin with `node.py`, which starts, restarts and stops a replica. `incarnation.py` is one run of it, `assembly.py`
builds the parts of that run, and `driver.py` runs its turns. `stop.py` has what a clean stop owes to the peers.

| folder | job |
|---|---|
| `calls/` | from the calls of a program or a gateway to the inputs of the engine |
| `ports/` | what answers on the client port, and how a stop drains it |
| `health/` | readiness, the status, the memory limit and the scrub |
| `deploys/` | replicas that run different code |
"""
