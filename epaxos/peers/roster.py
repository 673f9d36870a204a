"""The peers of one replica: which disks exist, which of them vote, and where they may be reached.

A peer is a disk. Names and addresses may pass from one disk to another, so they are hints, and the handshake tells who
has answered. Only a founder that was never met has no disk yet: its member id stands for it.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from typing import Final

import trio

from epaxos.config import Address, Config
from epaxos.engine.epochs.configuration import NO_MEMBER, Configuration, Member
from epaxos.ids import ReplicaId
from epaxos.net.frames import Control, encode_control, encode_report, with_checksum
from epaxos.net.outbox import Outbox
from epaxos.peers.hello import Hello, disks_of, joined_key
from epaxos.peers.report import Report
from epaxos.quorums import quorums
from epaxos.runtime.clock import now_us
from epaxos.runtime.signal import Signal
from epaxos.storage.identity import PeerRecords

LEARNERS_MAX: Final = 32
"""The most learners that are linked to one replica."""
NOBODY: Final = NO_MEMBER
"""An id that no peer has."""


class Peer:
    """What is known of one peer, and the queue of what goes there."""

    def __init__(self, id_: ReplicaId, name: str, outbox: Outbox) -> None:
        self.id = id_
        self.name = name
        self.outbox = outbox
        self.disk = ""
        self.key = ""
        """`Hello.key`, once it was met."""
        self.address = ""
        """`Hello.address`."""
        self.reached_at: Address | None = None
        """The address of the last link to it."""
        self.epoch = 0
        """The highest that it has announced."""
        self.report = Report()
        self.told: Report | None = None
        """The last report on the link to it."""
        self.up = False
        """True while the connection to it stands. Its answers need the one from it too: see `is_linked`."""
        self.checksums = False
        """True if frames on the link to it have checksums."""
        self.newest = 0
        """The highest cluster version that its release knows."""
        self.is_memory_full = False
        self.blocks_writes = False
        """True if the engine was told of that. Only the memory of voters counts."""
        self.listening = 0
        """Connections from it on which its next word is waited for: none while this replica has no time for it."""
        self.words = 0
        """How often something came on them."""
        self.rtt_us: int | None = None
        self.incarnation = 0
        """The highest that was met in this life: links to an earlier one lead nowhere."""
        self.seen = Signal()
        """It called us just now: calling it is worth while."""
        self.outbound: trio.CancelScope | None = None
        """Of the link to it that is in use."""
        self.inbound: trio.CancelScope | None = None
        """Of the link from it that is in use."""

    @property
    def is_linked(self) -> bool:
        """True if messages flow in both directions. Only such a peer counts for a quorum."""
        return self.up and self.inbound is not None

    def tell(self, news: Control | Report) -> None:
        """Queue a frame of the link's own, however full the queue is."""
        frame = encode_report(news.encode()) if isinstance(news, Report) else encode_control(*news)
        self.outbox.put(now_us(), with_checksum(frame) if self.checksums else frame, always=True)

    def meet(self, incarnation: int) -> None:
        """It was met in this incarnation: links to an earlier one are given up."""
        if incarnation > self.incarnation:
            self.incarnation = incarnation
            self.disconnect()

    def disconnect(self) -> None:
        """End both links."""
        for scope in (self.outbound, self.inbound):
            if scope is not None:
                scope.cancel()


class Roster:
    """Gives each disk one `Peer` for the life of the engine, which knows it by `Peer.id`."""

    def __init__(
        self,
        file: Config,
        hello: Hello,
        peer_records: PeerRecords,
        *,
        queue_bytes: int,
        delays_us: Mapping[str, int],
    ) -> None:
        """`delays_us` holds back what goes to the peers of a name, to emulate a longer link."""
        self.file = file
        self.delays_us = delays_us
        self._peer_records = peer_records
        self._queue_bytes = queue_bytes
        self.peers: dict[ReplicaId, Peer] = {}
        """By id, this replica included."""
        self.names: dict[ReplicaId, str] = {}
        """For the event log. It outlives the engine, whose state a `Peer` would keep in memory."""
        self._by_disk: dict[str, Peer] = {}
        self._by_member: dict[int, Peer] = {}
        self._ids = itertools.count(NOBODY + 1)
        self.me = self.of_hello(hello)
        own = file.replica(hello.name)
        listen = (f"{key}={getattr(own, key) or ''}" for key in ("peer_listen", "client_listen", "http"))
        self.me.report = Report(str(own.peer), str(own.client), tuple(listen))
        self._seeds = [self._new(name, None) for name in file.names if name != hello.name]
        self.configuration: Configuration | None = None
        """That of the last epoch that this replica has entered."""
        self.epoch = self.n = 0
        """The same."""
        self.newest: Configuration | None = None
        """The newest that a peer has shown, or `configuration`. It says whom to call, never who may vote."""

    def of_member(self, member: Member) -> Peer:
        """Return the peer of a voter of any epoch."""
        founder = None if member.disk else self._peer_records.known(member.name)
        return self._find(member.name, member.disk if founder is None else founder.disk, member.id)

    def of_hello(self, hello: Hello) -> Peer:
        """Return the peer that has sent a hello, which was accepted."""
        peer = self._find(hello.name, hello.disk, hello.replica if hello.is_founder else None)
        peer.key, peer.address = hello.key, hello.address
        return peer

    def _find(self, name: str, disk: str, member: int | None) -> Peer:
        peer = self._by_disk.get(disk) or (None if member is None else self._by_member.get(member))
        if peer is None or (disk and peer.disk not in ("", disk)):
            peer = self._new(name, member)
        if disk:
            peer.disk, self._by_disk[disk] = disk, peer
        if member is not None:
            self._by_member.setdefault(member, peer)
        return peer

    def _new(self, name: str, member: int | None) -> Peer:
        id_ = next(self._ids) if member is None or member in self.peers else member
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
        """Take the configuration that the engine has entered."""
        if configuration is not None:
            self.configuration, self.epoch, self.n = configuration, configuration.epoch, configuration.n
            self.hear_of(configuration)

    def hear_of(self, configuration: Configuration | None) -> None:
        """Take a configuration that some replica of this cluster has entered."""
        if configuration is not None and (self.newest is None or configuration.epoch > self.newest.epoch):
            self.newest = configuration

    def voters(self, configuration: Configuration | None) -> list[Peer]:
        """Return the voters of a configuration, by lane."""
        return [] if configuration is None else [self.of_member(each) for each in configuration.voters]

    def others(self) -> list[Peer]:
        """Return the newest voters but this replica."""
        return [peer for peer in self.voters(self.newest) if peer is not self.me]

    def learners(self) -> list[Peer]:
        """Return the peers that have called, and are none of the newest voters."""
        voters = self.voters(self.newest)
        return [peer for peer in self.peers.values() if peer.inbound is not None and peer not in voters]

    def voter_keys(self) -> dict[str, str]:
        """Return name -> `Hello.key` for `others`."""
        found = {}
        for peer in self.others():
            founder = self._peer_records.known(peer.name)
            is_founder = not peer.disk or (founder is not None and founder.disk == peer.disk)
            found[peer.name] = peer.name if is_founder else joined_key(peer.name, peer.disk)
        return found

    @property
    def has_quorum(self) -> bool:
        """True if this replica has links in both directions to a majority of the newest voters."""
        return self.has_quorum_without(())

    def has_quorum_without(self, names: Container[str]) -> bool:
        """True if it has them without the peers of these names."""
        voters = self.voters(self.newest)
        linked = sum((peer.is_linked and peer.name not in names) or peer is self.me for peer in voters)
        return bool(voters) and linked >= quorums(len(voters)).majority

    def refusal_reason(self, theirs: Hello) -> str:
        """Return why a hello contradicts the disks that are known here, or an empty text."""
        peer = self._by_disk.get(theirs.disk)
        for known in (peer, self._by_member.get(theirs.replica) if theirs.is_founder else None):
            if known is not None and known.name != theirs.name:
                return f"{theirs.name} has the disk or the member id of {known.name}"
        if theirs.epoch or self.epoch or not theirs.is_founder or self.me.key != self.me.name:
            mine = {member: each.disk for member, each in self._by_member.items() if each.disk}
            mine |= disks_of(self.newest)
            shown = disks_of(theirs.configuration) | ({theirs.replica: theirs.disk} if theirs.is_founder else {})
            for member in sorted(mine.keys() & shown.keys()):
                if mine[member] != shown[member]:
                    return (
                        f"member {member} has disk {mine[member][:8]}... here, {shown[member][:8]}... there: replicas "
                        "on empty directories have founded a second cluster. Stop those, and set `cluster_id`"
                    )
        learners = self.learners()
        if len(learners) >= LEARNERS_MAX and theirs.epoch <= self.epoch and peer not in (*learners, *self.others()):
            return f"{LEARNERS_MAX} learners are connected: stop one"
        return ""

    # -------------------------------------------------------------------------------------------------------- calling

    def wanted(self) -> list[Peer]:
        """Return the peers to call: the voters, those that have called, and without a quorum the rest of the file."""
        found = dict.fromkeys((*self.voters(self.configuration), *self.others(), *self.learners()))
        names = {peer.name for peer in found}
        seeds = [] if self.has_quorum else [seed for seed in self._seeds if seed.name not in names]
        return [peer for peer in (*found, *seeds) if peer is not self.me]

    def addresses(self, peer: Peer) -> list[Address]:
        """Return where a peer may be, without the addresses at which another disk is.

        The file comes first: it may name a tunnel.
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
