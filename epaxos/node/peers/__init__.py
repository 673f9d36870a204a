"""The links between replicas: the handshake, the rollback check, the roster and the cluster version."""
