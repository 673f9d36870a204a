"""The peers of one replica: which disks exist, which of them vote, and where they may be reached.

The driver creates the `Roster`. The links keep their state in its `Peer` objects, and `node/membership/` reads that
state. The engine knows a peer only by `Peer.id`, which stays the same for the whole incarnation.

A peer is identified by its disk id. Names and addresses may pass from one disk to another, so they are hints, and the
handshake shows which disk has answered. An initial member that was never met has no disk id yet, and goes by its member
id.
"""

import itertools
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import trio

from epaxos.engine.epochs.configuration import NO_MEMBER, Configuration, Member
from epaxos.engine.epochs.link_meter import LinkMeter
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.ids import MemberId, PeerId, usual_peer_id
from epaxos.net.frames import FORWARDED, REPORT, Control, encode_control, encode_link_frame, with_checksum
from epaxos.net.outbox import Outbox
from epaxos.node.config import Address, Config
from epaxos.node.peers.duplicates import OtherConnection
from epaxos.node.peers.hello import Hello, disks_of, joined_key
from epaxos.node.peers.report import Report
from epaxos.quorums import quorums
from epaxos.runtime.clock import now_us
from epaxos.runtime.signal import Signal
from epaxos.storage.identity import PeerRecords

LEARNERS_MAX: Final = 32
"""The most learners that are linked to one replica."""
NOBODY: Final = usual_peer_id(NO_MEMBER)
"""An id that no peer has."""

Meters = Mapping[PeerId, LinkMeter]
"""The engine's meter of each link that has been measured."""


class Peer:
    """The state of one peer: its identity, its connections, its last report, and the queue of frames for it."""

    def __init__(self, id_: PeerId, name: str, outbox: Outbox) -> None:
        self.id = id_
        """The id by which the engine knows the peer. It is local to this incarnation."""
        self.name = name
        self.outbox = outbox
        self.disk = ""
        """The peer's disk id, or an empty text while that is unknown."""
        self.key = ""
        """The peer's key in `PeerRecords` (`Hello.key`), or an empty text before the first handshake."""
        self.address = ""
        """The peer address that its last hello named (`Hello.address`)."""
        self.reached_at: Address | None = None
        """The address of the last successful outbound connection. It is tried first."""
        self.epoch = 0
        """The highest epoch that the peer has announced."""
        self.report = Report()
        """The last report received from the peer."""
        self.reported_on: trio.CancelScope | None = None
        """The inbound connection that has brought that report."""
        self.sent_report: Report | None = None
        """The last report of this replica that was sent on the current outbound connection."""
        self.up = False
        """True while the outbound connection is up. The peer's answers need the inbound one too: see `is_linked`."""
        self.newest = 0
        """The highest cluster version that the peer's release knows, or 0 before the first outbound connection."""
        self.has_zstd = False
        """True if both ends of the last outbound connection have zstd."""
        self.is_memory_full = False
        """True while the peer announces that it is at its memory limit."""
        self.free_bytes = 0
        """The free memory that the peer announces, or 0."""
        self.is_silent = False
        """True from the end of an outbound connection until the peer's next ping: the peer may be dead."""
        self.blocks_writes = False
        """True if the engine was told that the peer's memory limit blocks writes. Only the memory of voters counts."""
        self.counted_free_bytes = 0
        """The peer's free memory, as last reported to the engine."""
        self.listening = 0
        """The number of inbound connections from the peer that are being read, and not paused by a full inbox."""
        self.reads = 0
        """The number of reads that have brought data from the peer. The timeouts watch it for changes."""
        self.rtt_us: int | None = None
        """The last measured round-trip time, or None if the current outbound connection has measured none."""
        self.is_too_far = False
        """True if the peer's last connection brought an acceptable hello, but its handshake then timed out."""
        self.incarnation = 0
        """The peer's highest incarnation met since this replica started. Connections to an earlier one are dead."""
        self.seen = Signal()
        """Set when the peer has connected to this replica. That ends the backoff, since dialing should now succeed."""
        self.outbound: trio.CancelScope | None = None
        """The cancel scope of the current outbound connection, or None. Cancelling it closes the connection."""
        self.inbound: trio.CancelScope | None = None
        """The cancel scope of the current inbound connection, or None. Cancelling it closes the connection."""
        self.other_connection: OtherConnection | None = None
        """The current inbound connection, which also carries duplicates (`duplicates.py`), or None."""
        self.copied_bytes = 0
        """The bytes that were sent to the peer a second time, since the link was lossy."""
        self.lost_s = -math.inf
        """The trio time at which a connection in either direction has last ended."""

    @property
    def is_linked(self) -> bool:
        """True if messages flow in both directions. Only such a peer counts for a quorum."""
        return self.up and self.inbound is not None

    @property
    def has_reported(self) -> bool:
        """True if the peer is linked, and its report has come over the present inbound connection."""
        return self.is_linked and self.reported_on is self.inbound

    def send_control(self, *items: Control | Report) -> None:
        """Queue control frames or a report for the peer. The size limit of the outbox does not apply to them."""
        frames = []
        for item in items:
            if isinstance(item, Report):
                self.sent_report = item
                frames.append(encode_link_frame(REPORT, item.encode()))
            else:
                frames.append(encode_control(*item))
        if frames:
            self.outbox.put(now_us(), b"".join(map(with_checksum, frames)), always=True)

    def send_forwarded(self, data: bytes) -> None:
        """Queue a call or a reply of `node/deploys/forwarding.py`. Like a message, it is lost if the outbox is full."""
        self.outbox.put(now_us(), with_checksum(encode_link_frame(FORWARDED, data)))

    def meet(self, incarnation: int) -> None:
        """Record the incarnation in the peer's hello. If it is new, close the connections to the earlier one."""
        if incarnation > self.incarnation:
            self.incarnation = incarnation
            self.disconnect()

    def disconnect(self) -> None:
        """Close both connections to the peer."""
        for scope in (self.outbound, self.inbound):
            if scope is not None:
                scope.cancel()


class Roster:
    """Maps each disk to one `Peer` for as long as the engine runs, and says which peers to dial, and where."""

    def __init__(
        self,
        file: Config,
        hello: Hello,
        peer_records: PeerRecords,
        *,
        queue_bytes: int,
        delays_us: Mapping[str, int],
    ) -> None:
        """`delays_us` maps a peer's name to a delay for the frames sent to it, which emulates a longer link."""
        self.file = file
        """The contents of this replica's `cluster.toml`. Its list of replicas may be out of date."""
        self.meters: Meters = {}
        """The engine's meters of the links. `assembly.py` sets it."""
        self.delays_us = delays_us
        self._peer_records = peer_records
        self._queue_bytes = queue_bytes
        self.peers: dict[PeerId, Peer] = {}
        """All known peers by id, this replica included."""
        self.names: dict[PeerId, str] = {}
        """The peers' names by id, for the event log. The log outlives the engine, so it must hold no `Peer`."""
        self._by_disk: dict[str, Peer] = {}
        self._by_member: dict[MemberId, Peer] = {}
        self._ids = itertools.count(NOBODY + 1)
        self._voters: tuple[Configuration | None, tuple[Peer, ...]] = None, ()
        """Caches `voters`, which runs at each ping: its last argument and result. A hello clears the cache."""
        self.me = self.of_hello(hello)
        """The entry of this replica itself."""
        own = file.replica(hello.name)
        listen = (f"{key}={getattr(own, key) or ''}" for key in ("peer_listen", "client_listen", "http"))
        self.me.report = Report(str(own.peer), str(own.client), tuple(listen))
        self._seeds = [self._new(name, None) for name in file.names if name != hello.name]
        """A placeholder for each other replica of the file. They are dialed only while there is no quorum."""
        self.configuration: Configuration | None = None
        """The configuration of the last epoch that this replica has entered, or None if it has entered none."""
        self.epoch = self.n = 0
        """The epoch and the number of voters of `configuration`, or 0 without one."""
        self.newest: Configuration | None = None
        """The newest configuration that this replica or a peer has entered. It decides which peers are dialed, and
        never which may vote."""

    @property
    def disks(self) -> int:
        """The number of disks that are known. It never falls."""
        return len(self._by_disk)

    def of_member(self, member: Member) -> Peer:
        """Return the peer of a voter of any epoch."""
        initial_member = None if member.disk else self._peer_records.known(member.name)
        return self._find(member.name, member.disk if initial_member is None else initial_member.disk, member.id)

    def of_hello(self, hello: Hello) -> Peer:
        """Return the peer that sent an accepted hello, and record its key and address."""
        peer = self._find(hello.name, hello.disk, hello.replica if hello.is_initial_member else None)
        peer.key, peer.address, self._voters = hello.key, hello.address, (None, ())
        return peer

    def _find(self, name: str, disk: str, member: MemberId | None) -> Peer:
        """Return the peer with this disk id or member id. Create one if there is none, or if it has another disk."""
        peer = self._by_disk.get(disk) or (None if member is None else self._by_member.get(member))
        if peer is None or (disk and peer.disk not in ("", disk)):
            peer = self._new(name, member)
        if disk:
            peer.disk, self._by_disk[disk] = disk, peer
        if member is not None:
            self._by_member.setdefault(member, peer)
        return peer

    def _new(self, name: str, member: MemberId | None) -> Peer:
        usual = None if member is None else usual_peer_id(member)
        id_ = PeerId(next(self._ids)) if usual is None or usual in self.peers else usual
        outbox = Outbox(max_bytes=self._queue_bytes, delay_us=self.delays_us.get(name, 0))
        self.peers[id_], self.names[id_] = Peer(id_, name, outbox), name
        return self.peers[id_]

    def identify(self, member: Member) -> Member:
        """Return a voter with its disk and its present addresses, as far as they are known."""
        peer = self.of_member(member)
        if peer.report.peer:
            member = member._replace(peer=peer.report.peer, client=peer.report.client)
        elif not member.peer and member.name in self.file.names:
            listed = self.file.replica(member.name)
            member = member._replace(peer=str(listed.peer), client=str(listed.client))
        return member._replace(disk=peer.disk)

    def identified(self, configuration: Configuration) -> Configuration:
        """Return a configuration with `identify` applied to its voters."""
        return configuration._replace(voters=tuple(map(self.identify, configuration.voters)))

    # ------------------------------------------------------------------------------------------------- configurations

    def enter(self, configuration: Configuration | None) -> None:
        """Record the configuration that the engine has entered."""
        if configuration is not None:
            self.configuration, self.epoch, self.n = configuration, configuration.epoch, configuration.n
            self.on_configuration(configuration)

    def on_configuration(self, configuration: Configuration | None) -> None:
        """Record a configuration that some replica of this cluster has entered, if it is the newest so far."""
        if configuration is not None and (self.newest is None or configuration.epoch > self.newest.epoch):
            self.newest = configuration

    def voters(self, configuration: Configuration | None) -> list[Peer]:
        """Return the voters of a configuration, by lane."""
        if configuration is not self._voters[0]:
            found = () if configuration is None else tuple(map(self.of_member, configuration.voters))
            self._voters = configuration, found
        return [*self._voters[1]]

    def others(self) -> list[Peer]:
        """Return the voters of the newest configuration, without this replica."""
        return [peer for peer in self.voters(self.newest) if peer is not self.me]

    @property
    def longest_rtt_us(self) -> int:
        """The longest round trip from this replica to a linked voter, or 0 if none is known.

        Each link counts with its `distance_us`, not its last round trip, so one stall of a process changes nothing.
        """
        meters = self.meters
        voters = self.voters(self.newest)
        found_us = [meters[peer.id].distance_us for peer in voters if peer.id in meters and peer.up and peer.inbound]
        return max(found_us, default=0)

    def distance_us(self, peer: Peer) -> int:
        """Return the round trip to a peer without time in queues, or 0 while its connection has measured none."""
        return 0 if peer.rtt_us is None or peer.id not in self.meters else self.meters[peer.id].distance_us

    def is_near(self, peer: Peer) -> bool:
        """True if a ping on the present connection has shown that the peer is in this replica's region."""
        return peer.id in self.meters and self.meters[peer.id].best_us < DEFAULT_LIMITS.near_us

    @property
    def diameter_us(self) -> int:
        """The longest round trip between any two voters, as far as they have reported it."""
        return max([self.longest_rtt_us, *(peer.report.rtt_us for peer in self.others() if peer.is_linked)])

    def learners(self) -> list[Peer]:
        """Return the peers that have an inbound connection, and are not voters of the newest configuration."""
        voters = self.voters(self.newest)
        return [peer for peer in self.peers.values() if peer.inbound is not None and peer not in voters]

    def met_since(self, time_s: float) -> Iterator[tuple[str, str]]:
        """Yield name and disk of each peer that has lost a link since that trio time. -inf yields every peer met."""
        for key, record in self._peer_records.met.items():
            peer = self._by_disk.get(record.disk)
            if (-math.inf if peer is None else peer.lost_s) >= time_s:
                yield key.partition("@")[0], record.disk

    def voter_keys(self) -> dict[str, str]:
        """Return a map from name to `Hello.key` for the voters that `others` returns."""
        found = {}
        for peer in self.others():
            initial_member = self._peer_records.known(peer.name)
            is_initial_member = not peer.disk or (initial_member is not None and initial_member.disk == peer.disk)
            found[peer.name] = peer.name if is_initial_member else joined_key(peer.name, peer.disk)
        return found

    @property
    def has_quorum(self) -> bool:
        """True if this replica has links in both directions to a majority of the newest voters."""
        voters = self.voters(self.newest)
        linked = sum(peer.is_linked or peer is self.me for peer in voters)
        return bool(voters) and linked >= quorums(len(voters)).majority

    def disks_by_member(self) -> dict[MemberId, str]:
        """Return the known disks of the present and past voters. The newest configuration overrides older records."""
        return {member: each.disk for member, each in self._by_member.items() if each.disk} | disks_of(self.newest)

    def refusal_reason(self, theirs: Hello) -> str:
        """Return why a hello claims the disk or member id of another name, or is one learner too many, or ""."""
        peer = self._by_disk.get(theirs.disk)
        for known in (peer, self._by_member.get(theirs.replica) if theirs.is_initial_member else None):
            if known is not None and known.name != theirs.name:
                return f"{theirs.name} has the disk or the member id of {known.name}"
        learners = self.learners()
        if len(learners) >= LEARNERS_MAX and theirs.epoch <= self.epoch and peer not in (*learners, *self.others()):
            return f"{LEARNERS_MAX} learners are connected: stop one"
        return ""

    # -------------------------------------------------------------------------------------------------------- calling

    def wanted(self) -> list[Peer]:
        """Return the peers to dial: the voters, the connected learners, and without a quorum the rest of the file.

        A peer that connects is dialed back, so that a replica finds the cluster after all the peers that it knew have
        left.
        """
        found = dict.fromkeys((*self.voters(self.configuration), *self.others(), *self.learners()))
        names = {peer.name for peer in found}
        seeds = [] if self.has_quorum else [seed for seed in self._seeds if seed.name not in names]
        return [peer for peer in (*found, *seeds) if peer is not self.me]

    def addresses(self, peer: Peer) -> list[Address]:
        """Return the addresses at which to dial a peer, without those at which another disk is known to be.

        The address in `cluster.toml` comes first, because it may name a tunnel.
        """
        taken = {each.reached_at for each in self.peers.values() if each.up and each is not peer}
        taken.add(self.file.replica(self.me.name).peer)
        return [each for each in dict.fromkeys(self._hints(peer)) if each not in taken or not each.port]

    def _hints(self, peer: Peer) -> Iterator[Address]:
        if peer.name in self.file.names:
            yield self.file.replica(peer.name).peer
        voters = [voter for each in (self.newest, self.configuration) if each is not None for voter in each.voters]
        for text in (peer.address, *(voter.peer for voter in voters if self.of_member(voter) is peer)):
            with suppress(ValueError):
                yield Address.parse(text)
