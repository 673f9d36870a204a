"""One epoch as the invariants of its protocol see it: voters by lane, and records without the epoch's prefix."""

from collections.abc import Iterator
from typing import Protocol as Interface

from epaxos.command import Payload
from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.record_keys import protocol_log
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import ENGINE_CODES, Message
from epaxos.protocols.interface import Protocol
from epaxos.storage.memory import MemoryDisk
from epaxos.testing.byhand import site_of
from epaxos.testing.checkers.record import Incarnation, Records
from epaxos.testing.invariants import Watch


class _Node(Interface):
    disk: MemoryDisk
    engine: Engine


class _EpochRecords:
    def __init__(self, disk: MemoryDisk, epoch: int) -> None:
        self._disk = disk
        self._epoch = epoch
        self._log = protocol_log(disk, epoch)

    def get(self, key: bytes) -> bytes | None:
        return self._log.get(key)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._log.scan(first, last)

    def copy(self) -> Records:
        return _EpochRecords(self._disk.copy(), self._epoch)


class Voter:
    """A node in one epoch, as `record.Replica`."""

    def __init__(self, node: _Node, epoch: int) -> None:
        self._node = node
        self._epoch = epoch
        self._left: Records | None = None

    def leave(self) -> None:
        """Keep the records as they are. The node deletes them, and its votes may still be counted."""
        self._left = self.disk.copy()

    @property
    def disk(self) -> Records:
        """The records of the epoch's protocol."""
        return self._left or (_EpochRecords(self._node.disk, self._epoch) if self._epoch else self._node.disk)

    @property
    def protocol(self) -> Protocol:
        """The protocol object, while the node is in this epoch."""
        history = self._node.engine.epoch_log
        return history.protocol(history.current)


class WatchedEpoch:
    """The invariants of one epoch."""

    def __init__(self, configuration: Configuration, voters: list[Voter], watch: Watch) -> None:
        self.configuration = configuration
        self.voters = voters
        self.watch = watch
        self.lanes = {site_of(voter): lane for lane, voter in enumerate(configuration.voters)}
        self.decided: dict[InstanceId, Payload] = {}

    def sends(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        """As `Watch.sends`, for nodes. In epoch 0 their numbers are their lanes."""
        if not self.configuration.epoch:
            self.watch.sends(incarnation, peers, message)
        elif message.code not in ENGINE_CODES:
            lanes = self.lanes
            self.watch.sends(
                Incarnation(lanes[incarnation.replica], incarnation.number),
                tuple(map(lanes.__getitem__, peers)),
                message,
            )
