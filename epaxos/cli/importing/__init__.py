"""`epaxos import`: reads a running Redis, and copies its keys into a cluster."""
