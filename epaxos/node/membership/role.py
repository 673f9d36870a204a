"""This replica's place in the cluster: its role, the report that it sends to peers, and whether it takes clients.

The driver calls `Membership.entered` at each new epoch. The links fetch the report from here, and the client port, the
readiness check and the status ask whether the replica serves. The role is derived from the engine's configuration and
the roster. This module never decides which replicas vote.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, Final, NamedTuple

import trio

from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.health import PeerHealth, ReplicaHealth, has_little_lag
from epaxos.engine.submission import PullFrom
from epaxos.ids import PeerId
from epaxos.node.membership.lease_change import describe_leases
from epaxos.node.membership.settings import SharedSettings
from epaxos.node.observe.health import RESTORING
from epaxos.node.observe.logger import Log
from epaxos.node.peers.report import Report
from epaxos.node.peers.rollback_check import RollbackCheck
from epaxos.node.peers.roster import NOBODY, Peer
from epaxos.protocols.registry import installed, spec_of
from epaxos.runtime.clock import now_us

_FIRST_SNAPSHOT: Final = (
    ". It waits for a snapshot on which most voters agree, since the log lacks the rows from before the first command. "
    "If that lasts, see `epaxos health`"
)
_IF_LOST: Final = (
    "If most voters have lost their directories, see `epaxos recover`. To start afresh without the data, stop all "
    "replicas, and empty all directories"
)
LOOK_EVERY_S: Final = 0.1
"""The interval at which a read replica that does not serve yet checks whether it has caught up."""

VOTER: Final = "voter"
LEARNER: Final = "learner"
READ_REPLICA: Final = "read replica"
REMOVED: Final = "removed"
_REPORTED: Final = tuple(sorted({*ReplicaHealth._fields} & {*Report._fields} - {"links", "protocols"}))
"""The names of the fields that are copied unchanged between the engine's `ReplicaHealth` and a `Report`."""
_get_reported: Final = attrgetter(*_REPORTED)


class Joining(NamedTuple):
    """The options for a replica that is not a voter. The fields are arguments of `open_replica`."""

    join: bool = False
    """True if an empty directory joins an existing cluster as a learner, instead of bootstrapping one."""
    read_replica: bool = False
    """True if the learner serves stale reads, and is never promoted."""
    source: str | None = None
    """The name of the replica from which the learner pulls, or None to let the engine choose."""


class Membership:
    """Tracks this replica's role through the epochs of one incarnation."""

    def __init__(
        self, engine: Engine, rollback_check: RollbackCheck, joining: Joining, log: Log, put: Callable[[PullFrom], None]
    ) -> None:
        self.engine = engine
        self.roster = rollback_check.roster
        self.rollback_check = rollback_check
        self._joining = joining
        self._put = put
        self._source = NOBODY
        """The peer that the engine was last told to copy, if `Joining.source` names one."""
        self._log = log
        self.settings = SharedSettings(self.roster.file)
        self._configuration = engine.configuration
        self._was_voter = self.is_voter
        """True if this replica voted in the epoch that it entered last. It serves to detect a removal."""
        self._has_caught_up = False
        """True once a read replica has come close to its source. It stays True if the replica lags again."""
        self._draining: tuple[str, ...] = ()
        """The disk ids of the voters that a change at this replica has asked to drain their clients."""
        self._servers = 0
        """The number of open `serving` blocks. The replica is drained only when there is none."""
        self._healths: dict[PeerId, tuple[object, PeerHealth]] = {}
        """Caches `health_of`, which runs at each ping: for each peer, the inputs and the result of the last call."""
        self._waiting = trio.lowlevel.ParkingLot()
        self.entered_s = -math.inf
        """The trio time at which this incarnation last entered an epoch, or -inf if it has entered none."""
        self.restore_step = "applying the backup"
        """The current step of a restore, as a text for the status and the event log."""
        self.changes = 0
        """The number of epochs entered in this incarnation, except automatic ones: for a protocol's change of options,
        a leaseholder's return, or a latecomer's promotion."""
        self.promoted_s: dict[str, float] = {}
        """The trio time at which each latecomer was promoted, by its disk id."""
        protocols = tuple(name for name, spec in installed().items() if not spec.is_built_in)
        self.roster.me.report = self.roster.me.report._replace(
            is_read_replica=joining.read_replica, expects_to_vote=not joining.join, protocols=protocols
        )
        self._follow()

    # ----------------------------------------------------------------------------------------------------------- roles

    @property
    def is_voter(self) -> bool:
        """True if this replica votes in the last epoch that it has entered."""
        return self.engine.lane is not None

    @property
    def is_restoring(self) -> bool:
        """True at the first replica of a restored cluster, until it has promoted the others (`restored.py`)."""
        found = self.engine.configuration
        return found is not None and found.restored and found.voters[0].disk == self.roster.me.disk

    @property
    def role(self) -> str:
        """The role of this replica."""
        return VOTER if self.is_voter else self.role_of(self.roster.me)

    def role_of(self, learner: Peer) -> str:
        """Return the role of a peer that is not a voter."""
        if learner.report.is_read_replica:
            return READ_REPLICA
        past = () if self.roster.newest is None else self.roster.newest.past
        return REMOVED if any(disk == learner.disk for _, disk in past) else LEARNER

    def is_latecomer(self, learner: Peer) -> bool:
        """True if a learner was started as an initial member, and no disk is known for the voter of its name."""
        unmet = (each.name for each in self.roster.others() if not each.disk)
        return learner.report.expects_to_vote and self.role_of(learner) == LEARNER and learner.name in unmet

    def absent_learners(self) -> set[str]:
        """Return the names of the learners that were connected, and are not now. A loading learner has no links."""
        roster = self.roster
        voters = roster.voters(roster.newest)
        gone = (peer for peer in roster.peers.values() if peer.inbound is None and peer not in voters)
        return {
            peer.name
            for peer in gone
            if peer is not roster.me and peer.report.peer and (peer.report.lacks_state or self.role_of(peer) == LEARNER)
        }

    def entered(self, configuration: Configuration) -> None:
        """Record that the engine has entered an epoch, log it, and wake the tasks that wait for a change of role."""
        before, self._configuration = self._configuration, configuration
        self.entered_s = trio.current_time()
        if before is not None and (disk := self._promoted_latecomer(before, configuration)):
            self.promoted_s[disk] = self.entered_s
        else:
            self.changes += before is None or not _is_automatic(before, configuration)
        self._follow()
        text = spec_of(configuration.protocol).describe(configuration.names, configuration.options)
        text += describe_leases(configuration.leases)
        self._log.event("epoch_entered", text, epoch=configuration.epoch, role=self.role)
        if self._was_voter and not self.is_voter:
            self._log.event("removed", self._removal())
        self._was_voter = self.is_voter

    def _promoted_latecomer(self, before: Configuration, after: Configuration) -> str:
        """Return the disk id of a latecomer if its promotion is the only change of the voters, or an empty text."""
        changed = [(old, new) for old, new in zip(before.voters, after.voters, strict=False) if old.id != new.id]
        if len(changed) != 1 or (before.names, before.protocol) != (after.names, after.protocol):
            return ""
        ((old, new),) = changed
        return new.disk if (old.id, "") in after.past and self.roster.of_member(new).report.expects_to_vote else ""

    def _follow(self) -> None:
        self.roster.me.epoch = self.engine.epoch
        names = () if self._configuration is None else self._configuration.names
        self._log.follow(names, self.roster.names.__getitem__)
        self.look()

    def started(self) -> None:
        """Log anything unexpected about this start: the replica does not vote, or the cluster overrides its file."""
        file, stored = self.roster.file, self._configuration
        if self.is_restoring:
            return
        if not self.is_voter:
            self._log.event("removed" if self.role == REMOVED else "learning", self.why_not_ready())
        elif self._joining.read_replica:
            name = self.roster.me.name
            text = f"{name} was started as a read replica, but it votes until `epaxos members remove {name}`"
            self._log.event("file_overridden", text)
        elif stored is not None and (set(file.voters), file.protocol) != (set(stored.names), stored.protocol):
            self._log.event(
                "file_overridden",
                f"the cluster runs {stored.protocol} with the voters {' '.join(stored.names)}, whatever the file says. "
                "`epaxos members` and `epaxos protocol` change that, and `epaxos members --toml` prints a current file",
            )

    def why_not_ready(self) -> str:
        """Return why a learner or a restoring replica serves no clients. Return an empty text if it does."""
        name, newest = self.roster.me.name, self.roster.newest
        if self.is_restoring:
            return f"it {RESTORING}: {self.restore_step}"
        if newest is not None and newest.restored:
            return f"{newest.names[0]} {RESTORING}, which serves once all members have joined"
        if newest is None:
            return self._why_alone()
        waits = _FIRST_SNAPSHOT * (self.engine.configuration is None and self.engine.snapshots.lacks_first)
        if self.role == READ_REPLICA:
            return "" if self._is_readable() else f"it is a read replica, and is catching up{waits}"
        if self.role == REMOVED:
            return self._removal()
        if self.roster.me in self.roster.voters(newest):
            return "it has been promoted, and is catching up"
        if self.is_latecomer(self.roster.me):
            text = "it starts for the first time, and a majority of the voters promotes it once it has caught up"
            return f"{text}. They log any obstacle as `change_postponed`{waits}"
        verb = "replace" if name in newest.names else "add"
        text = f"it is a learner: `epaxos members {verb} {name}` promotes it"
        return (
            f"{text}{waits}" if self.roster.has_quorum else f"{text}, once a majority of the voters is up. {_IF_LOST}"
        )

    def _why_alone(self) -> str:
        """Return why a replica that has joined knows no voters."""
        name, text = self.roster.me.name, f"it is a {self.role}, and no voter has accepted it yet"
        if self.roster.file.n == 1:
            text += (
                f": its file names no other replica to call. To move the only voter {name}, list both machines under "
                f"different names, and run `epaxos members replace {name} --with NAME`"
            )
        else:
            text += ": its file must list a running voter, at its present address"
        if self.roster.file.cluster_id:
            advice = "leave out `cluster_id`, and move all directories aside"  # each directory has stored that id
            return f"{text}. Only to bootstrap a new, empty cluster, {advice}"
        return text if self._joining.join or self._joining.read_replica else f"{text}. {_IF_LOST}"

    def _removal(self) -> str:
        name, newest = self.roster.me.name, self.roster.newest
        advice = "Once `epaxos members` shows that and `epaxos health` succeeds, stop it and delete its directory"
        text = f"{name} was removed from the cluster. {advice}"
        if newest is not None and name in newest.names:
            return f"{text}: another disk votes as {name}"
        return f"{text}, or take it back with `epaxos members add {name}`"

    def _is_readable(self) -> bool:
        if not self._has_caught_up:
            rtt_us = max(peer.rtt_us or 0 for peer in self.roster.peers.values())
            self._has_caught_up = has_little_lag(self.engine.lag_us(now_us()), rtt_us)
        return self._has_caught_up

    # --------------------------------------------------------------------------------------------------------- clients

    def drain(self, disks: tuple[str, ...]) -> None:
        """Ask the voters with these disk ids to drain their clients. This replaces the previous request."""
        self._draining = disks
        self.look()

    @property
    def _is_draining(self) -> bool:
        disk = self.roster.me.disk
        return disk in self._draining or any(disk in peer.report.draining for peer in self.roster.peers.values())

    def why_not_serving(self) -> str:
        """Return why the client port refuses commands, or an empty text if it takes them."""
        if self.is_voter and not self.is_restoring:
            return "it drains its clients, to be removed from the cluster" if self._is_draining else ""
        return self.why_not_ready()

    @property
    def takes_clients(self) -> bool:
        """True if the client port takes commands. Otherwise it only reports on the replica."""
        return not self.why_not_serving()

    async def wait(self, *, takes_clients: bool) -> None:
        """Wait until the property `takes_clients` has the given value."""
        while self.takes_clients != takes_clients:
            if takes_clients and self.role == READ_REPLICA:
                await trio.sleep(LOOK_EVERY_S)
            else:
                await self._waiting.park()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Count this replica as not drained while the block lasts."""
        self._servers += 1
        try:
            yield
        finally:
            self._servers -= 1

    # --------------------------------------------------------------------------------------------------------- reports

    def look(self) -> None:
        """React to a new epoch or report: wake the tasks in `wait`, and resolve the name `Joining.source`."""
        self._waiting.unpark_all()
        peers = (*self.roster.learners(), *self.roster.others()) if self._joining.source else ()
        named = [peer.id for peer in peers if peer.name == self._joining.source]
        if named and named[-1] != self._source:  # prefer a voter to a learner of the same name
            self._source = named[-1]
            self._put(PullFrom(self._source))

    def report(self) -> Report:
        """Return the current report of this replica, which the links send to its peers."""
        roster, fields = self.roster, _reported(self.engine.meter.health(now_us()))
        return self.settings.add_to(roster.me.report)._replace(
            **fields,
            draining=self._draining,
            is_drained=not self._servers and self._is_draining,
            links=tuple([peer.disk for peer in roster.peers.values() if peer.is_linked]),
            rtt_us=roster.longest_rtt_us // 10_000 * 10_000,
        )

    def health_of(self, peer: Peer) -> PeerHealth:
        """Return the last report of a peer as an input of the engine."""
        facts = peer.report, peer.is_memory_full, self.settings, self.roster.disks
        if (known := self._healths.get(peer.id)) is None or known[0] != facts:
            known = self._healths[peer.id] = facts, self._health_of(peer)
        return known[1]

    def _health_of(self, peer: Peer) -> PeerHealth:
        report = peer.report
        links = frozenset([each.id for each in self.roster.peers.values() if each.disk in report.links])
        health = ReplicaHealth(
            **_reported(report),
            is_memory_full=peer.is_memory_full,
            links=links,
            protocols=report.protocols,
            settings_differ=self.settings.differences(peer),
        )
        return PeerHealth(peer.id, health)

    def _callers(self) -> list[Peer]:
        """Return the peers that have an inbound connection to this replica."""
        return [peer for peer in self.roster.peers.values() if peer.inbound is not None]

    def settings_differ(self) -> dict[str, list[str]]:
        """Return the names of the shared settings that differ from this replica's, for each peer that has any."""
        found: dict[str, list[str]] = {}
        for peer in self._callers():
            is_member = peer in self.roster.others() or self.role_of(peer) != REMOVED
            if is_member and (names := self.settings.differences(peer)):
                found[peer.name] = sorted({*names, *found.get(peer.name, ())})
        return found

    def describe(self) -> dict[str, Any]:
        """Return the epoch, the protocol and the members, as `epaxos members --json` shows them."""
        roster = self.roster
        shown = None if roster.newest is None else roster.identified(roster.newest)
        rows = [
            {**self._row(roster.of_member(each), VOTER), "id": each.id, "peer": each.peer, "client": each.client}
            for each in (() if shown is None else shown.voters)
        ]
        failed = self.engine.preflight.check_own(roster.me.name)
        own = [] if roster.me in roster.voters(shown) else [roster.me]
        return {
            "cluster_id": self.rollback_check.me.home,
            "epoch": 0 if shown is None else shown.epoch,
            "protocol": roster.file.protocol if shown is None else shown.protocol,
            "quorums": None if shown is None else spec_of(shown.protocol).quorums(shown.n, shown.options)._asdict(),
            "seen_by": roster.me.disk,
            "obstacle": "" if failed is None else failed.text,
            "absent_learners": sorted(self.absent_learners()),
            "members": rows + [self._row(each, self.role_of(each)) for each in (*roster.learners(), *own)],
        }

    def _row(self, peer: Peer, role: str) -> dict[str, Any]:
        is_me = peer is self.roster.me
        report = self.report() if is_me else peer.report
        listen = {key: address for key, _, address in (each.partition("=") for each in report.listen) if address}
        return {
            "name": peer.name,
            "role": role,
            "id": None,
            "disk": peer.disk,
            "peer": report.peer,
            "client": report.client,
            "listen": listen if report.listen else None,
            "up": is_me or peer.is_linked,
            "epoch": peer.epoch,
            "lag_us": None if role == VOTER else report.lag_us,
            "fetched_bytes": report.fetched_bytes,
            "fetch_bytes": report.fetch_bytes,
        }


def _reported(source: ReplicaHealth | Report) -> dict[str, Any]:
    return dict(zip(_REPORTED, _get_reported(source), strict=True))


def _is_automatic(before: Configuration, after: Configuration) -> bool:
    """True if a leaseholder has returned, or only the protocol's options have changed.

    The options of a flexible protocol are its quorum sizes, which only an operator changes.
    """
    if after.is_automatic:
        return True
    if spec_of(after.protocol).is_flexible:
        return False
    has_same_voters = [each.id for each in before.voters] == [each.id for each in after.voters]
    return has_same_voters and before.protocol == after.protocol and before.options != after.options
