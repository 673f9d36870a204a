"""The other replicas, voters or not: their links, their epochs, and their lanes in the present epoch.

`Engine` and `Reconfiguration` update the table from the driver's inputs. An *epoch* is a period with one set of voters.
A `PeerId` names a replica in all epochs. Say that D replaces B, and takes lane 1. A late message of B that was known
only as "from lane 1" would count as D's vote. So the events that the driver and the protocols share, such as `Receive`,
name a `PeerId` until `ProtocolRunner` has put the lane in its place.
"""

from collections.abc import Callable, Iterable

from epaxos.engine.epochs.configuration import Configuration, Member
from epaxos.engine.epochs.link_meter import LinkMeter
from epaxos.engine.submission import PullFrom
from epaxos.ids import Lane, PeerId, usual_peer_id
from epaxos.internal_limits import INTERNAL_LIMITS, InternalLimits
from epaxos.protocols.interface import NEVER, Protocol
from epaxos.quorums import quorums


def by_member_id(member: Member) -> PeerId:
    """Return the `PeerId` that follows from a member's id alone. This is the default for `peer_of`."""
    return usual_peer_id(member.id)


def unchanged(member: Member) -> Member:
    """Return the member as it is, without adding the id of its disk. This is the default for `identify`."""
    return member


class Peers:
    """The engine's knowledge of the other replicas. The arguments are those of `Engine`."""

    def __init__(
        self,
        me: PeerId,
        peer_of: Callable[[Member], PeerId] = by_member_id,
        identify: Callable[[Member], Member] = unchanged,
        source: PeerId | None = None,
        linked: Iterable[PeerId] = (),
        limits: InternalLimits = INTERNAL_LIMITS,
    ) -> None:
        self.me = me
        self._peer_of = peer_of
        self._identify = identify
        self.source = source
        """The only peer that this learner copies, or None if it may copy any."""
        self.linked = set(linked)
        """The peers whose link is up."""
        self.stalled: set[PeerId] = set()
        """The peers whose last report says that their disk completes no write."""
        self.epochs: dict[PeerId, int] = {}
        """The highest epoch that each peer has announced. A missing peer counts as being in epoch 0."""
        self._limits = limits
        self.links: dict[PeerId, LinkMeter] = {}
        """The meter of each peer that has answered a ping."""
        self.voters: tuple[PeerId, ...] = ()
        """The voters of the present epoch, by lane. This replica is among them if it has a lane."""
        self.lanes: dict[PeerId, Lane] = {}
        """The lane of each other voter in the present epoch."""

    def enter(self, configuration: Configuration, lane: Lane | None) -> None:
        """Begin an epoch with the voters of `configuration`. `lane` is this replica's, or None if it does not vote."""
        self.voters = self.voters_of(configuration)
        self.lanes = {peer: Lane(at) for at, peer in enumerate(self.voters) if at != lane and peer != self.me}

    def meter(self, peer: PeerId) -> LinkMeter:
        """Return the meter of a peer that has just answered a ping."""
        if peer not in self.links:
            self.links[peer] = LinkMeter(self._limits)
        return self.links[peer]

    def rtt_us(self, peer: PeerId, unknown_us: int = 0) -> int:
        """Return the last round trip to a peer, or `unknown_us` before the first."""
        return self.links[peer].rtt_us if peer in self.links else unknown_us

    def distance_us(self, peer: PeerId, unknown_us: int = 0) -> int:
        """Return the round trip to a peer without time in queues, or `unknown_us` before the first ping."""
        return self.links[peer].distance_us if peer in self.links else unknown_us

    @property
    def longest_rtt_us(self) -> int:
        """The longest of the last round trips to the peers, or 0."""
        return max([link.rtt_us for link in self.links.values()], default=0)

    def are_within(self, rtt_us: int) -> bool:
        """True if there are measured links to other voters, and each of them has had a shorter round trip than that."""
        return max(self._bests_us(), default=NEVER) < rtt_us

    def _bests_us(self) -> list[int]:
        return [link.best_us for peer, link in self.links.items() if peer in self.lanes and link.best_us != NEVER]

    def pull_from(self, item: PullFrom) -> None:
        """Make a peer the only one that this learner copies."""
        self.source = item.peer

    def voters_of(self, configuration: Configuration) -> tuple[PeerId, ...]:
        """Return the voters of any epoch, by lane."""
        return tuple(map(self._peer_of, configuration.voters))

    @property
    def others(self) -> tuple[PeerId, ...]:
        """The other voters, then all other linked replicas."""
        return (*self.lanes, *sorted(self.linked - self.lanes.keys()))

    @property
    def has_majority(self) -> bool:
        """True if this voter and those that it has links to are a majority."""
        return not self.lanes or len(self.lanes.keys() & self.linked) + 1 >= quorums(len(self.voters)).majority

    def later(self, epoch: int) -> list[PeerId]:
        """Return the linked peers that have left this epoch. They no longer vote in it, so a quorum may be gone."""
        return [peer for peer in sorted(self.linked) if self.epochs.get(peer, 0) > epoch]

    def lane_in(self, configuration: Configuration) -> Lane | None:
        """Return the lane of this replica in a configuration, if it has one."""
        peers = self.voters_of(configuration)
        return Lane(peers.index(self.me)) if self.me in peers else None

    def names_in(self, configuration: Configuration) -> dict[PeerId, str]:
        """Return the voters of a configuration, with their names."""
        return {self._peer_of(each): each.name for each in configuration.voters}

    def leader(self, protocol: Protocol) -> PeerId | None:
        """Return the leader that the present epoch's protocol knows of, if it is this replica or a linked one."""
        lane = protocol.status().get("leader")
        leader = self.voters[lane] if isinstance(lane, int) else None
        return leader if leader == self.me or leader in self.linked else None

    def first_in(self, configuration: Configuration, protocol: Protocol) -> Lane:
        """Return the lane of the voter in `configuration` that is to campaign first in the new epoch.

        Under a protocol with a leader, that voter of the next epoch begins an election without waiting for a timeout.
        The leader of the present `protocol` is preferred, or an operator's change at a site with narrow links would
        make that site the leader. Next comes this replica: it proposes the change, so it is likely to be running and up
        to date. Then come linked peers, and among those the present voters.
        """
        peers = self.voters_of(configuration)
        leader = self.leader(protocol)
        first = max(peers, key=lambda peer: (peer == leader, peer == self.me, peer in self.linked, peer in self.lanes))
        return Lane(peers.index(first))

    def identified(self, configuration: Configuration) -> Configuration:
        """Return `configuration` with a disk id added for each initial voter whose disk this replica has come to know.

        Epoch 0 is bootstrapped from names alone. But a voter is known by its disk, so that a wiped replica of the same
        name, which has forgotten its votes, cannot pass for it.
        """
        voters = tuple(each if each.disk else self._identify(each) for each in configuration.voters)
        return configuration._replace(voters=voters)
