"""Which replica the clients of each site should use: the site's own, or else the nearest one that is healthy.

`sentinel.py` passes these answers to clients, and `failover.py` makes connected clients ask again. Every replica serves
every command, so replicas need not agree on an answer, and a wrong one costs only time. This module observes the links
and the readiness, and fills four fields of the replica's report.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from epaxos.node.config import Address
from epaxos.node.health.readiness import Readiness
from epaxos.node.membership.role import Membership
from epaxos.node.peers.roster import Peer
from epaxos.quorums import quorums

UNHEALTHY_AFTER_S: Final = 2
"""A replica is unhealthy when it has not been ready in this many samples. An election takes less."""
BACK_AFTER_S: Final = 5.0
"""An answer leaves a healthy replica only for one that has been healthy for this long. Otherwise clients would follow
a site that flaps."""
GUESS_S: Final = 1.5
"""For this long after the loss of a link, answers avoid that peer, although others still report a link to it. Most
likely it has died, and their reports are on the way. Such an answer is not announced. A replica that has lost its
quorum makes no such guess: most likely it is cut off itself."""
_RTT_STEP_US: Final = 5_000
"""Round trips are compared in these steps, so that the order of the peers seldom changes."""

_Health = Mapping[str, bool | None]
"""The name of each voter -> whether it is healthy, or None if this replica cannot know."""


class Voter(NamedTuple):
    """A voter, and the address at which it takes clients."""

    name: str
    address: Address


class Switch(NamedTuple):
    """A change of the answer for a site."""

    site: str
    old: Voter
    new: Voter


class Sites:
    """The answers of this replica. `look` brings them up to date."""

    def __init__(self, membership: Membership, readiness: Readiness) -> None:
        self._membership, self._roster, self._readiness = membership, membership.roster, readiness
        self.name = self._roster.me.name
        self.answers: dict[str, Voter | None] = dict.fromkeys(self._roster.file.names)
        """Each site -> its replica, or None while this one cannot know. A site stays when its replica is removed."""
        self.sentinels: dict[Voter, bool] = {}
        """Each other voter that answers as a Sentinel -> True if there is a link to it."""
        self._is_ready = False
        """True if this is a voter that is ready, or was so a moment ago."""
        self._is_healthy = False
        self._peers: dict[str, Peer] = {}
        """The voters by name."""
        self._chosen: dict[str, str] = {}
        """Each site -> the name of its replica at the last look, if that was not a guess."""
        self._announced: dict[str, Voter] = {}
        """Each site -> the last answer that was not a guess, however long ago."""
        self._healthy_since_s: dict[str, float] = {}
        self._known_s: dict[str, float] = {}
        """Each voter -> the last time at which this replica knew whether it is healthy."""
        self._failed: set[str] = set()
        """The voters that were unhealthy when this replica last knew."""
        self._rtts: dict[str, int] = {}
        self._nearest: dict[str, tuple[str, ...]] = {}
        """Each site -> the voters, the nearest first, as its replica has reported them."""
        self.look()

    @property
    def has_failed(self) -> bool:
        """True if the clients of this replica are better off at another one, as far as it can tell."""
        answer = self.answers[self.name]
        return self._membership.is_voter and not self._is_healthy and (answer is None or answer.name != self.name)

    def answer(self, site: str) -> Voter:
        """Return the replica for a site, or the best guess if this one cannot know.

        Say that VA is cut off, and a client of CA asks it first. Several clients give an error to their program, and
        ask no other Sentinel. So VA names the nearest voter that was healthy when it last knew, which is CA.
        """
        if (known := self.answers[site]) is not None:
            return known
        file = self._roster.file  # a learner that no voter has accepted knows no others
        voters = {each.name: each for each in self._voters()}
        voters = voters or {name: Voter(name, file.replica(name).client) for name in file.voters}
        names = [name for name in (*self._candidates(site), *voters) if name in voters]
        return voters[min(names, key=lambda name: (name == self.name, name in self._failed))]

    def guests(self) -> set[str]:
        """Return the other sites whose clients are sent here, by this replica or by a peer."""
        return {site for site, name in self._stand_ins() if name == self.name}

    def look(self) -> list[Switch]:
        """Update the answers and the report of this replica. Return the answers that have changed."""
        roster, now_s = self._roster, trio.current_time()
        self._peers = {peer.name: peer for peer in roster.voters(roster.newest)}
        self._judge_self()
        self._learn_distances()
        voters = {each.name: each for each in self._voters()}
        health = {name: self._health_of(self._peers[name]) for name in voters}
        self._healthy_since_s = {name: self._healthy_since_s.get(name, now_s) for name in health if health[name]}
        self._known_s = {name: self._known_s.get(name, -math.inf) if health[name] is None else now_s for name in health}
        self._failed = {name for name, up in health.items() if (name in self._failed if up is None else not up)}
        lately = (name for name in health if now_s - self._known_s[name] < GUESS_S and roster.has_quorum)
        guessed = health | {name: bool(health[name]) for name in lately}
        read_replicas = (peer.name for peer in roster.learners() if peer.report.is_read_replica)
        sites = dict.fromkeys((*self.answers, *voters, *read_replicas))
        self._chosen = {site: name for site in sites if (name := self._choose(site, health))}
        self.answers = {site: voters.get(self._chosen.get(site) or self._choose(site, guessed)) for site in sites}
        stand_ins = (f"{site}={each.name}" for site, each in self.answers.items() if each and each.name != site)
        roster.me.report = roster.me.report._replace(stand_ins=tuple(stand_ins))
        self.sentinels = {
            voters[name]: peer.is_linked
            for name, peer in self._peers.items()
            if name in voters and peer is not roster.me and peer.report.is_sentinel
        }
        before, certain = self._announced, {site: voters[name] for site, name in self._chosen.items()}
        self._announced = before | certain
        return [Switch(site, before[site], new) for site, new in certain.items() if before.get(site, new) != new]

    def _voters(self) -> Iterator[Voter]:
        """Yield the voters whose addresses are known."""
        roster = self._roster
        for member in () if roster.newest is None else roster.identified(roster.newest).voters:
            with suppress(ValueError):
                yield Voter(member.name, Address.parse(member.client))

    def _stand_ins(self) -> Iterator[tuple[str, str]]:
        """Yield each site whose clients some replica sends elsewhere, with the name of their replica."""
        for peer in self._roster.peers.values():
            if peer.is_linked or peer is self._roster.me:
                yield from (each.partition("=")[::2] for each in peer.report.stand_ins)

    def _judge_self(self) -> None:
        """A replica with a full disk is ready, but refuses writes. Its clients leave if another one would take them."""
        membership, readiness, me = self._membership, self._readiness, self._roster.me
        was_just_ready = self._is_ready and readiness.not_ready_s < UNHEALTHY_AFTER_S and membership.takes_clients
        self._is_ready = membership.is_voter and (was_just_ready or not readiness.why_not())
        reports = (peer.report for peer in self._peers.values() if peer is not me and peer.is_linked)
        is_room_elsewhere = any(each.is_healthy and not each.is_disk_full for each in reports)
        self._is_healthy = self._is_ready and not (is_room_elsewhere and membership.report().is_disk_full)
        me.report = me.report._replace(is_sentinel=True, is_healthy=self._is_healthy)

    def _learn_distances(self) -> None:
        voters, me = self._peers, self._roster.me
        distances_us = {name: self._roster.distance_us(peer) for name, peer in voters.items()}
        self._rtts |= {name: us // _RTT_STEP_US for name, us in distances_us.items() if us}
        nearest = sorted(voters.keys() & self._rtts.keys(), key=lambda name: (self._rtts[name], name))
        me.report = me.report._replace(nearest=tuple(nearest))
        for peer in self._roster.peers.values():
            known = voters.keys() & self._nearest.get(peer.name, ())
            is_complete = known <= set(peer.report.nearest)  # a replica that has just started has measured less
            if is_complete and voters.get(peer.name, peer) is peer:
                self._nearest[peer.name] = peer.report.nearest

    def _health_of(self, peer: Peer) -> bool | None:
        """Return whether a voter serves clients, or None if this replica cannot know."""
        roster, report = self._roster, peer.report
        if peer is roster.me:
            return self._is_healthy
        reports = [each.report for each in roster.others() if each.is_linked]
        if any(peer.disk in each.draining for each in reports):
            return False
        if not peer.is_linked:
            may_be_up = any(peer.disk in each.links or not each.peer for each in reports)
            return None if may_be_up or not roster.has_quorum else False
        if not report.peer:  # its first report is on the way
            return None
        if report.is_sentinel:
            return report.is_healthy
        linked = 1 + sum(each.disk in report.links for each in self._peers.values())
        return linked >= quorums(len(self._peers)).majority and not (report.lacks_state or report.is_disk_stalled)

    def _choose(self, site: str, health: _Health) -> str:
        """Return the name of the replica for a site, or an empty text if this replica cannot know.

        Suppose that CA restarts again and again, and its clients are at VA. CA itself remembers nothing of that. So it
        takes the present answer from the reports of its peers, or it would call its clients back at each start.
        """
        present = self._chosen.get(site) or dict(self._stand_ins()).get(site, "")
        steady_s = trio.current_time() - BACK_AFTER_S
        for name in self._candidates(site):
            if health.get(name, False) is None:
                return ""
            if health.get(name) and (
                name == present or not health.get(present) or self._healthy_since_s[name] <= steady_s
            ):
                return name
        is_up = site in health and (site == self.name or self._peers[site].is_linked)
        return site if is_up else ""  # no replica is healthy, so its clients may as well wait at home

    def _candidates(self, site: str) -> list[str]:
        """Return the site, then the voters from near to far. A site that has never reported counts as next to here.

        Voters without `sentinel` come last, since they would never send the clients back.
        """
        by_distance = (*self._nearest.get(site, ()), self.name, *self._roster.me.report.nearest, *self._peers)
        others = [name for name in dict.fromkeys(by_distance) if name in self._peers and name != site]
        return [site, *sorted(others, key=lambda name: not self._peers[name].report.is_sentinel)]
