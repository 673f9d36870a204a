"""Where a client may find the cluster, and whether the server at such an address belongs to it.

The addresses of the file come first, and are never dropped: they may be tunnels to replicas whose advertised addresses
are out of reach. After them come the addresses that the cluster has advertised.
"""

from typing import Final

from epaxos.client.login import Identity
from epaxos.node.config import Address, Config

_CORRECT: Final = "Correct the address, or use the file that `epaxos members --toml` prints"


class Stranger(ConnectionError):
    """The server at an address is not the replica that the client expects there."""


class Addresses:
    """Gives each address a number that never changes. The addresses of the file come first, in the file's order."""

    def __init__(self, config: Config) -> None:
        self.names = list(config.names)
        """The name of each address. Names are unique, since errors and links identify an address by its name."""
        self.addresses = [replica.client for replica in config.replicas]
        self.discovered: list[int] = []
        """The numbers of the current members' addresses that the file lacks."""
        self.cluster = config.cluster
        """The name of the cluster. If the client was given endpoints and no file, it is empty until the first replica
        has passed `check`."""
        self.known: Identity | None = None
        """The newest account of the members that a replica of the cluster has given."""
        self._config = config
        self._advertised: set[Address] = set()
        """Every address that the cluster has named as that of a member."""

    def __len__(self) -> int:
        return self._config.n + len(self.discovered)

    def learn(self, found: Identity | None) -> None:
        """Take the members from a replica that has passed `check`, unless a newer epoch is known."""
        if found is None or not (found.cluster_id and found.members) or self._config.is_pinned:
            return
        if self.known is None or found.cluster_id != self.known.cluster_id or found.epoch >= self.known.epoch:
            self.known = found
            self._advertised |= {member.client for member in found.members}
            places = dict.fromkeys(self._number(member.name, member.client) for member in found.members)
            self.discovered = [at for at in places if at >= self._config.n and self.addresses[at].port]

    def _number(self, name: str, address: Address) -> int:
        if address not in self.addresses:
            self.addresses.append(address)
            self.names.append(f"{name} at {address}")
        return self.addresses.index(address)

    def is_outside(self, at: int) -> bool:
        """True for the address of a read replica, or for an address that a member had and no longer has."""
        if at < self._config.n and self._config.replicas[at].read_replica:
            return True
        members = () if self.known is None else self.known.members
        return self.addresses[at] in self._advertised - {member.client for member in members}

    def check(self, at: int, found: Identity | None) -> None:
        """Raise Stranger unless a new connection to this address has reached the replica that belongs there."""
        config = self._config
        address = self.addresses[at]
        if found is None:
            raise Stranger(f"the server at {address} is no replica of epaxos. {_CORRECT}")
        if self.cluster and found.cluster not in ("", self.cluster):
            raise Stranger(f"{address} belongs to cluster {found.cluster!r}, not to {self.cluster!r}. {_CORRECT}")
        # A new learner has no id yet, and refuses commands. A voter without one would run them in a new cluster.
        if config.cluster_id and not (found.cluster_id or found.not_serving_reason):
            raise Stranger(
                f"the replica at {address} waits for a new cluster on an empty directory, and the file has cluster_id "
                f"{config.cluster_id!r}. Check the mount of its data, and put that id into its file"
            )
        if config.cluster_id and found.cluster_id not in ("", config.cluster_id):
            raise Stranger(
                f"the replica at {address} has cluster_id {found.cluster_id!r}, and the file {config.cluster_id!r}. "
                "After a restore, stop the old replicas, and use the file that `epaxos restore` printed"
            )
        if at >= config.n:
            # Also require a known member's disk. Say that the client uses a tunnel, and the cluster advertises
            # 127.0.0.1:6379. On the client's machine, that address may be another cluster of the same name and id.
            disks = set() if self.known is None else {member.disk for member in self.known.members} - {""}
            if not any(member.disk in disks for member in found.members):
                raise Stranger(
                    f"no member of this cluster answers at {address}. After a restore, restart this program with the "
                    "file that `epaxos restore` printed"
                )
        elif found.name != config.names[at] and not self._may_stand_in(at, found):
            raise Stranger(
                f"the replica at {address} is {found.name}, not {config.names[at]}. {_CORRECT}. "
                "A command that asks one certain replica cannot go through a load balancer"
            )
        self.cluster = self.cluster or found.cluster

    def _may_stand_in(self, at: int, found: Identity) -> bool:
        """True if a replica with another name than in the file may serve at this address.

        That holds if the address was given as an endpoint, which names no replica. It holds for a load balancer, which
        is recognised by an address that no member has. It also holds if the client has seen this replica take over the
        address from a member that was removed.
        """
        if self._config.replicas[at].is_endpoint:
            return True
        if self._config.is_pinned:
            return False
        address = self.addresses[at]
        if all(member.client != address for member in found.members):
            return bool(found.members) or self._config.n == 1
        members = {} if self.known is None else {member.name: member.client for member in self.known.members}
        return members.get(found.name) == address and self._config.names[at] not in members
