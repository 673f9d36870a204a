"""Executed SCCs as values: the form in which the log passes to a replica that did not decide it.

An *SCC* is a group of commands that execute together, and a *Stop* is the command that ends an epoch. A *checkpoint*
is a command after which replicas take a snapshot.

`learner/serve.py` encodes segments, `learner/pull.py` decodes them, and `learner/staging.py` stores them. A segment has
whole SCCs of one epoch. The bytes come from a peer, so malformed ones raise ProtocolError.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import cbor2

from epaxos.command import NOP, Batch, Payload
from epaxos.engine.epochs.configuration import stop_of
from epaxos.errors import ProtocolError
from epaxos.ids import Frontier, InstanceId
from epaxos.packing import check_batch
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import Order
from epaxos.runtime import cbor


class Base(NamedTuple):
    """The data that a voter needs besides the state to continue from a checkpoint. Learners store it to pass it on.

    Say that the learner D becomes a voter, and is then the only replica from which C can fetch a snapshot. That
    snapshot replaces commands such as `SET k 1`, and `memory` tells C's protocol of them. Without it, C could vote for
    `SET k 2` without naming `SET k 1` as a dependency.
    """

    low_watermark: Order
    """The low watermark of the checkpoint."""
    executed: Frontier
    """The ids of the instances that have executed up to and including the checkpoint."""
    memory: bytes
    """What the protocol must remember of the commands that the snapshot replaces: the result of `Protocol.memory`."""

    def encode(self) -> bytes:
        """Return CBOR [low watermark, watermark, [id, …], memory]."""
        return cbor.dumps([self.low_watermark, self.executed.watermark, sorted(self.executed.beyond), self.memory])

    @classmethod
    def decode(cls, data: bytes) -> Base:
        """Return the base that `encode` wrote. Raises ProtocolError."""
        with decoding("base of a checkpoint"):
            low_watermark, watermark, beyond, memory = cbor2.loads(data)
            return cls(
                tuple(low_watermark) if isinstance(low_watermark, list) else low_watermark,
                frontier_of(watermark, beyond),
                memory,
            )


class Scc(NamedTuple):
    """One strongly connected component, in the order of execution."""

    ids: SccIds
    payloads: list[Payload]
    base: Base | None = None
    """The base of the SCC's checkpoint. None if the SCC has no checkpoint, or has a Stop, which takes no snapshot."""


class LogSegment(NamedTuple):
    """SCCs of one epoch, in the order in which some replica executed them."""

    epoch: int
    sccs: list[Scc]

    @property
    def is_last(self) -> bool:
        """True if the segment's last SCC has a Stop, and so ends the epoch."""
        return any(isinstance(each, Batch) and stop_of(each) for scc in self.sccs[-1:] for each in scc.payloads)

    def encode(self) -> bytes:
        """Return CBOR [epoch, [[ids, payloads, base], …]]."""
        rows = [[ids, list(map(bytes_of, payloads)), base and base.encode()] for ids, payloads, base in self.sccs]
        return cbor.dumps([self.epoch, rows])

    @classmethod
    def decode(cls, data: bytes) -> LogSegment:
        """Return the segment that `encode` wrote. Raises ProtocolError."""
        with decoding("segment of the log"):
            epoch, rows = cbor2.loads(data)
            return cls(epoch, [_scc(*row) for row in rows])


def _scc(ids: list[Any], payloads: list[bytes], base: bytes | None) -> Scc:
    for _, data in zip(ids, payloads, strict=True):
        if data:
            check_batch(data)
    return Scc(list(map(_id, ids)), list(map(payload_of, payloads)), None if base is None else Base.decode(base))


def _id(row: list[Any]) -> InstanceId:
    return InstanceId(*map(int, row))


def frontier_of(watermark: list[Any], beyond: list[Any]) -> Frontier:
    """Return a frontier from the arrays of its fields."""
    return Frontier(tuple(map(int, watermark)), frozenset(map(_id, beyond)))


def bytes_of(payload: Payload) -> bytes:
    """Return the bytes of a batch, or empty bytes for a NOP."""
    return payload.data if isinstance(payload, Batch) else b""


def payload_of(data: bytes) -> Payload:
    """Return the payload that `bytes_of` wrote."""
    return Batch(data) if data else NOP


@contextmanager
def decoding(what: str) -> Iterator[None]:
    """Raise ProtocolError if the block meets CBOR of the wrong shape."""
    try:
        yield
    except (cbor2.CBORDecodeError, TypeError, ValueError, OverflowError) as error:
        raise ProtocolError(f"an unreadable {what}: {error}") from None
