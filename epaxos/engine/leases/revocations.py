"""Revokes the leaseholders that writes would wait for in vain, and finds out when one may return.

Safety needs no revocation: without one, every leased write waits for the length of a lease while a leaseholder is down.
A revocation is a logged command that conflicts with no client's command, and changes no state. It lasts until its epoch
ends. Writes do not wait for a revoked leaseholder, and it reads by quorum. A voter *accuses* a leaseholder by proposing
its revocation. Sets of voters are bitmaps of lanes.
"""

from collections.abc import Container
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from epaxos.command import ENTRY, HEADER, PACKED_HEADER, REVOKE_OP, Batch, is_revocation
from epaxos.engine.epochs.lease_table import CAUSES
from epaxos.engine.epochs.peer_states import Peers
from epaxos.ids import Lane, PeerId
from epaxos.quorums import MAX_REPLICAS

UNLINKED_LEASES: Final = 2
"""A leaseholder is revoked once its link has been down for this many lease lengths. A link that was merely reset is
back sooner."""
REPEAT_LEASES: Final = 2
"""A revocation that has not taken effect is proposed again after this many lengths of a lease.

Its effect may wait for one lease after its decision, so an earlier repetition would mostly be in vain.
"""
_KEY: Final = b"\x00revoke"


class Revocation(NamedTuple):
    """The content of the command that revokes a leaseholder. Its lane means nothing in another epoch."""

    lane: Lane
    cause: str
    """One of `lease_table.CAUSES`."""

    def packed(self, proposer: Lane) -> bytes:
        """Return the command. Its key differs for each proposer and leaseholder, so that revocations do not contend."""
        key = _KEY + bytes((proposer, self.lane))
        hash_ = 1 + proposer * MAX_REPLICAS + self.lane
        body = key + bytes((CAUSES.index(self.cause),))
        return PACKED_HEADER.pack(1, len(body)) + ENTRY.pack(hash_, 0, len(key), REVOKE_OP, 0) + body

    @classmethod
    def of(cls, batch: Batch) -> Revocation | None:
        """Return the revocation that a batch is, or None."""
        if batch.engine_entries and is_revocation(batch.data, HEADER.size):
            lane, code = batch.data[-2:]
            return cls(Lane(lane), CAUSES[code])
        return None


class Revocations:
    """The revoked and the accused leaseholders as one voter knows them, and the health of the links between voters."""

    def __init__(self, peers: Peers, lane: Lane, lease_us: int, revoked: dict[Lane, str]) -> None:
        self.revoked = revoked
        """The cause for each leaseholder whose revocation has taken effect here."""
        self.accused = dict(revoked)
        """The cause for each leaseholder whose revocation has been proposed, or has taken effect."""
        self._peers = peers
        self._me = 1 << lane
        self._lease_us = lease_us
        self._repeat_us: dict[Lane, int] = {}
        """The time before which no further revocation of each accused leaseholder is proposed here."""
        self._received_us: dict[Lane, int] = {}
        """The time of the last `Seen` or `UnseenOK` of each voter."""
        self._down_us: dict[Lane, int] = {}
        """The time since which the link to a voter is known to be down while a quorum answers."""
        self._links: dict[Lane, tuple[int, int]] = {}
        """The time of the last `UnseenOK` of each voter, and the voters that it had links to."""

    @property
    def linked(self) -> int:
        """This voter and the voters that it has links to, as a bitmap."""
        return self._me | self._lanes_of(self._peers.linked)

    @property
    def reached(self) -> int:
        """As `linked`, but without the voters whose disk hangs.

        Such a voter accepts no link from a leaseholder that has restarted. The leaseholder need not wait for that link
        before it begins a new epoch to read locally again. The voter cannot enter that epoch, so it will neither wait
        for the leaseholder nor propose to revoke it.
        """
        return self._me | self._lanes_of(self._peers.linked - self._peers.stalled)

    def _lanes_of(self, peers: Container[PeerId]) -> int:
        return sum(1 << lane for peer, lane in self._peers.lanes.items() if peer in peers)

    def on_message_from(self, now_us: int, lane: Lane, linked: int | None = None) -> None:
        """Record a message of a voter, and its links if the message names them."""
        self._received_us[lane] = now_us
        if linked is not None:
            self._links[lane] = now_us, linked

    def on_proposed(self, now_us: int, revocation: Revocation) -> None:
        """Record that some voter has proposed a revocation."""
        self.accused.setdefault(revocation.lane, revocation.cause)
        self._repeat_us[revocation.lane] = now_us + REPEAT_LEASES * self._lease_us

    def is_pending(self, now_us: int, lane: Lane) -> bool:
        """True if a revocation of that leaseholder has taken effect, or was proposed recently."""
        return lane in self.revoked or self._repeat_us.get(lane, now_us) > now_us

    def has_contact(self, now_us: int, quorum: int) -> bool:
        """True if a quorum, this voter included, was heard within half a lease, which is two rounds of reminders.

        To a cut-off voter all others look silent. If it accused them, it would revoke healthy ones once it is back.
        """
        recent = sum(now_us - at_us <= self._lease_us // 2 for at_us in self._received_us.values())
        return recent + 1 >= quorum

    def unlinked(self, now_us: int, *, has_quorum: bool) -> int:
        """Return the voters whose links have been down for `UNLINKED_LEASES` lease lengths.

        The time without a quorum does not count. A voter that was cut off would otherwise accuse the last peers whose
        links come back.
        """
        linked = self.linked
        down = [lane for lane in self._peers.lanes.values() if has_quorum and not linked >> lane & 1]
        self._down_us = {lane: self._down_us.get(lane, now_us) for lane in down}
        return sum(1 << lane for lane in down if now_us - self._down_us[lane] >= UNLINKED_LEASES * self._lease_us)

    def well(self, now_us: int) -> int:
        """Return the voters that have just answered, and have links both ways with every voter that any voter reaches.

        Say that the link between A and C is broken, while both reach B. A misses C's `Seen` and revokes it, and C does
        the same to A. Neither counts as well. If they resumed local reads, they would revoke each other again and
        again.
        """
        links, alive = self._reports(now_us)
        mutual = -1
        for linked in links.values():
            mutual &= linked
        return sum(voter for voter, linked in links.items() if linked == alive and voter & mutual)

    def unconnected(self, now_us: int) -> int:
        """Return the voters whose missing links keep this voter from being `well`."""
        links, alive = self._reports(now_us)
        return alive & ~sum(voter for voter, linked in links.items() if linked & self._me)

    def _reports(self, now_us: int) -> tuple[dict[int, int], int]:
        """Return the links of each voter that has just answered, by its bit, and the voters that any voter reaches."""
        links = {
            1 << lane: linked
            for lane, (at_us, linked) in self._links.items()
            if now_us - at_us < self._lease_us and self._peers.voters[lane] not in self._peers.stalled
        }
        links[self._me] = self._me | sum(links)
        return links, reduce(or_, links.values(), self.reached)
