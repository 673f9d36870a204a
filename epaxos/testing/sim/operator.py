"""An operator who changes voters and protocols while faults are injected.

Some changes face the preflight check. The others skip it, as if health were lost right after the check: a new voter
may be down or empty. All voters may change at once, and several changes may race.
"""

from functools import partial
from typing import Final

from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.health import PeerHealth
from epaxos.engine.submission import Change
from epaxos.errors import Rejected, Unknown
from epaxos.protocols.interface import NEVER
from epaxos.protocols.registry import drawn, spec_of
from epaxos.testing.byhand import site_of, voters_of
from epaxos.testing.checkers.record import Outcome, Violation
from epaxos.testing.sim import faults
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.loads.workload import Clients, Errand
from epaxos.testing.sim.random_streams import between, chance, log_between, pick
from epaxos.testing.sim.simulated_node import Node

CHANGES_MIN: Final = 2
"""Changes go on after the faults until there were this many."""
CHANGES_MAX: Final = 6
VOTERS_MAX: Final = 7
CHECKED: Final = 0.4
"""The share of changes that face the preflight check."""


class _Proposal:
    """The waiter of one change."""

    def __init__(self, node: Node, configuration: Configuration) -> None:
        self.node = node
        self.incarnation = node.incarnation
        self.configuration = configuration
        self.outcome = Outcome.OPEN

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.outcome = Outcome.DONE

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self.outcome = Outcome.REJECTED if isinstance(error, Rejected) else Outcome.UNKNOWN

    @property
    def is_open(self) -> bool:
        return self.outcome is Outcome.OPEN and self.node.up and self.node.incarnation == self.incarnation


class Operator:
    """The changes of one run."""

    def __init__(self, cluster: SimCluster, clients: Clients) -> None:
        self._cluster = cluster
        self._clients = clients
        self._rng = rng = cluster.rngs["changes"]
        self._proposals: list[_Proposal] = []
        swarm = cluster.swarm
        self._wanted = between(rng, CHANGES_MIN, CHANGES_MAX)
        self._pause_us = swarm.fault_us // self._wanted
        begin_us = max(swarm.upgraded_us, default=0) + 1
        for node in cluster.nodes[cluster.founding.n :]:
            cluster.at(max(begin_us, between(rng, -swarm.fault_us // 2, swarm.fault_us)), cluster.restart, node)
        cluster.at(begin_us + between(rng, 0, self._pause_us), self._act)

    def _act(self) -> None:
        cluster = self._cluster
        if cluster.now_us < cluster.swarm.fault_us and cluster.latest.epoch < self._wanted:
            for _ in range(pick(self._rng, (1, 1, 2))):
                self._propose()
            cluster.after(between(self._rng, 1, self._pause_us), self._act)

    def _propose(self) -> None:
        rng, cluster = self._rng, self._cluster
        voters = [node for node in cluster.nodes if node.serves]
        current = [node for node in voters if node.engine.epoch == cluster.latest.epoch]
        if not voters:
            return
        node = pick(rng, current if current and chance(rng, 0.9) else voters)
        proposal = _Proposal(node, self._draw(node.engine.epoch_log.current.configuration))
        self._proposals.append(proposal)
        following = proposal.configuration
        cluster.trace.line(
            f"{cluster.now_us} {node.incarnation} proposes {following.epoch} {following.protocol} {following.names}"
        )
        deadline_us = node.mono_us(cluster.now_us + log_between(rng, *self._clients.deadlines_us))
        if chance(cluster.rngs["preflight"], CHECKED):
            self._ask(node, following)
            node.put(Change(proposal, following, deadline_us, node.mono_us(cluster.now_us)))
        else:
            node.put(Change(proposal, following, deadline_us, is_forced=True))
        self._clients.visit(pick(rng, voters))
        if cluster.now_us > cluster.swarm.fault_us and not cluster.swarm.padding and chance(rng, 0.5):
            cluster.after(log_between(rng, 100, 3 * cluster.swarm.calm_us), self._disturb, proposal)

    def _ask(self, node: Node, following: Configuration) -> None:
        """Let the peers that a replica can hear report to it, before a change that is checked."""
        cluster = self._cluster
        # a replica that has paused cannot tell a report that waits for its turn from one that came after the request
        for hook in () if node.has_waiting(PeerHealth) else cluster.watch.requested:
            hook(node.incarnation, following, set(map(site_of, following.voters)))
        for peer in cluster.in_reach(node):
            cluster.report(node, cluster.nodes[peer])

    def _disturb(self, proposal: _Proposal) -> None:
        """Crash a replica during a change that comes after the other faults."""
        node = pick(self._rng, self._cluster.nodes)
        if proposal.is_open and node.up:
            self._cluster.kill(node, log_between(self._rng, 1_000, 300_000), forgets=chance(self._rng, 0.5))

    def _draw(self, present: Configuration) -> Configuration:
        rng, kinds = self._rng, self._cluster.swarm.kinds
        sites, protocol = list(map(site_of, present.voters)), present.protocol
        if faults.MEMBERS in kinds:
            size = pick(rng, (1, 2, 3, 3, 3, present.n, present.n, min(present.n + 1, VOTERS_MAX), 5))
            sites = sorted(range(self._cluster.n), key=lambda _: rng.random())[:size]
        if faults.PROTOCOL in kinds and chance(rng, 0.7):
            protocol = pick(rng, list(dict.fromkeys([*drawn(), self._cluster.founding.protocol])))
        options = faults.options(rng, spec_of(protocol), len(sites), (*kinds, *pick(rng, ((), (faults.QUORUMS,)))))
        following = present.successor(voters=voters_of(present, sites), protocol=protocol, options=options)
        return following._replace(cluster_id=f"{following.epoch}.{len(self._proposals)}")  # tells equal ones apart

    def finish(self) -> bool:
        """Make the missing changes, one at a time. Return True once all have their outcomes."""
        if any(proposal.is_open for proposal in self._proposals):
            return False
        if self._cluster.latest.epoch >= CHANGES_MIN:
            return True
        self._propose()
        return False

    def judge(self) -> None:
        """Raise Violation if an acknowledged change did not happen, or a rejected one did."""
        made = {epoch.configuration.cluster_id for epoch in self._cluster.epochs.values()}
        for proposal in self._proposals:
            if proposal.outcome is (Outcome.REJECTED if proposal.configuration.cluster_id in made else Outcome.DONE):
                raise Violation("answers", f"{proposal.configuration} is wrongly reported as {proposal.outcome.value}")

    def bare_majority(self) -> BareMajority:
        """Draw the fewest replicas that must suffice: one that has entered the latest epoch, and any majority of it.

        A Stop that may still commit needs a majority of its voters too.
        """
        cluster, latest = self._cluster, self._cluster.latest
        order = sorted(cluster.nodes, key=lambda node: (node.engine.epoch, self._rng.random()))
        awake = [pick(self._rng, [node for node in order if node.engine.epoch == latest.epoch])]
        pending = [each.configuration for each in self._proposals if each.outcome is not Outcome.REJECTED]
        for each in (latest, *(each for each in pending if each.epoch > latest.epoch)):
            sites = set(map(site_of, each.voters))
            voters = [node for node in dict.fromkeys(awake + order) if node.me in sites]
            _, election = spec_of(each.protocol).quorums(each.n, each.options)
            awake += voters[:election]
        return BareMajority(cluster, self._clients, set(awake))


class BareMajority:
    """The last fault of a run with changes. All other replicas are frozen until each of these voters has served."""

    def __init__(self, cluster: SimCluster, clients: Clients, awake: set[Node]) -> None:
        self._cluster = cluster
        self._clients = clients
        self.silent = [node for node in cluster.nodes if node not in awake]
        self._awake = [node for node in cluster.nodes if node in awake]
        self._errands: dict[Node, Errand] = {}
        cluster.trace.line(f"{cluster.now_us} only {[node.me for node in self._awake]} run")
        for node in self.silent:
            node.pause(NEVER)

    def unserved(self) -> list[object]:
        """Submit a command at each voter that has entered. Return what is still awaited."""
        cluster, found = self._cluster, list[object]()
        epoch = cluster.epochs[cluster.latest.epoch]
        for node in self._awake:
            if node.me in epoch.lanes and node not in self._errands:
                if node.up and node.epoch is epoch:
                    self._errands[node] = Errand(self._clients, partial(self._clients.visit, node))
                else:
                    found.append(f"{node.incarnation}, which has not entered epoch {cluster.latest.epoch},")
            if node.me in epoch.lanes and node in self._errands:
                found += self._errands[node].unserved()
        return found

    def end(self) -> None:
        """Let the others continue."""
        for node in self.silent:
            node.resume()
