"""Checks that every decision is on the disks of a quorum."""

from collections.abc import Sequence

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import InstanceId
from epaxos.protocols.epaxos.instance import Instance, Phase
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, members
from epaxos.protocols.epaxos.required_acceptors import required_acceptors
from epaxos.protocols.interface import LogView, Order
from epaxos.quorums import quorums
from epaxos.testing.invariants.common.disks import OnDisks
from epaxos.testing.invariants.epaxos.instance_record import has_batch, stored


class VotesOnDisks(OnDisks):
    """A decision needs the votes of a slow quorum, equal answers of the whole fixed quorum (K1), or a fast quorum with
    f members of the fixed quorum (K5) and either the commit record of the coordinator or the answers of all required
    acceptors (F2)."""

    def lacks(self, disks: Sequence[LogView], id_: InstanceId, payload: Payload, order: Order) -> str | None:
        sizes = quorums(len(disks))
        records = [stored(disk, id_, len(disks)) for disk in disks]
        if isinstance(payload, Batch):
            records = [
                record if record is not None and has_batch(disk, id_, payload.data) else None
                for record, disk in zip(records, disks, strict=True)
            ]
        votes = sum(record is not None and _voted(record, payload, order) for record in records)
        if votes >= sizes.slow:
            return None
        kind, oq = max(((record.kind, record.oq) for record in records if record is not None), default=(IMMEDIATE, 0))
        equal = sum((record := records[member]) is not None and record.ack_dep == order for member in members(oq))
        if payload is not NOP and kind == UNANIMOUS and equal == oq.bit_count() >= sizes.slow:
            return None
        if kind != IMMEDIATE or (oq and equal < sizes.f):
            return f"{votes} disks hold a vote for it, and {equal} of {members(oq)} hold that answer"
        agree = sum(record is not None and record.ack_dep == record.init_dep == order for record in records)
        leader = records[id_.lane]
        committed = leader is not None and leader.phase is Phase.COM
        seen = [records[witness] for witness in required_acceptors(len(disks), id_.lane, oq)]
        witnessed = all(record is not None and record.ack_dep == order for record in seen)
        if payload is not NOP and agree >= sizes.fast and (committed or witnessed):
            return None
        return (
            f"{votes} disks hold a vote for it, {agree} agree at ballot 0,"
            f" {'all' if witnessed else 'not all'} required acceptors do,"
            f" and that of its coordinator {'holds' if committed else 'lacks'} the decision"
        )


def _voted(record: Instance, payload: Payload, dep: Order) -> bool:
    """True if this replica has voted for the value. A vote at a later ballot has replaced an earlier one."""
    return record.phase >= Phase.ACC and record.nop is (payload is NOP) and record.dep == dep
