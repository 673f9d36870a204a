"""The configuration of a cluster: `cluster.toml`, its keys and its limits."""

from epaxos.net.address import Address
from epaxos.node.config.cluster import Config, LeaderConfig, ObserveConfig, ReplicaConfig, nearest

__all__ = ["Address", "Config", "LeaderConfig", "ObserveConfig", "ReplicaConfig", "nearest"]
