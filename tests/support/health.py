"""What the replicas of a cluster say of themselves, and which of them really take a write."""

import epaxos
from epaxos.node.observe.health import Status
from tests.support.cluster import Cluster
from tests.support.members import put


def statuses(cluster: Cluster) -> list[Status]:
    return [
        cluster.replicas[name].status() if name in cluster.replicas else {"name": name, "error": "no answer"}
        for name in cluster.config.names
    ]


async def takes_writes(cluster: Cluster) -> list[str]:
    found = []
    for name in cluster.replicas:
        try:
            await put(cluster, name)
        except epaxos.Rejected, epaxos.Unknown:
            continue
        found.append(name)
    return sorted(found)
