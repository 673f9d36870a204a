"""Faults that follow certain messages and events at once. At random times they would seldom hit those moments."""

from collections import Counter
from collections.abc import Callable
from dataclasses import fields
from typing import Final

from epaxos.messages import BOOL, Message
from epaxos.protocols.epaxos.messages import PreAccept
from epaxos.protocols.registry import all_messages
from epaxos.testing.sim import faults
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.random_streams import RandomStreams, between, chance, log_between, pick
from epaxos.testing.sim.simulated_node import Node

INJECTIONS_MAX: Final = 2
"""The most deaths of a run after messages or events of one type, so that the run makes progress."""
_SKEW_US: Final = 50_000
"""The largest jump of a clock under a hot key: a few one-way delays."""

Crash = Callable[[Node, int], None]
"""Crashes a replica for that many microseconds, if a majority stays up."""

_FLAGS: Final = {
    kind: tuple(field.name for field in fields(kind) if field.metadata["kind"] is BOOL)
    for kind in all_messages().values()
}


def said(message: Message) -> str:
    """Return the name of a message for `Doom`: its type and the flags that are set.

    PreVote and a vote have the same type. Under one name, all deaths would happen after PreVote, which comes first.
    """
    kind = type(message)
    flags = [flag for flag in _FLAGS.get(kind, ()) if getattr(message, flag)]
    return " ".join((kind.__name__, *flags)) if flags else kind.__name__


class Doom:
    """The fatal types of one run, for one kind of fault. Each type is drawn when it is first seen, however rare it is.

    `name` is that of its rngs.
    """

    def __init__(self, rngs: RandomStreams, name: str) -> None:
        self.rng = rngs[name]
        self._rngs = rngs
        self._name = name
        self._odds: dict[str, float] = {}
        """For each type of message or event, the chance that a replica dies right after one."""
        self._injected: Counter[str] = Counter()

    def is_fatal(self, what: str) -> bool:
        """True if this replica dies after this message or event."""
        odds = self._odds.get(what)
        if odds is None:
            rng = self._rngs[f"{self._name}.{what}"]
            odds = self._odds[what] = log_between(rng, 50, 1_000) / 1_000 if chance(rng, 0.3) else 0.0
        return odds > 0.0 and chance(self.rng, odds)

    def fires(self, what: str) -> bool:
        """Count one more death after that type. Returns False if there were enough."""
        self._injected[what] += 1
        return self._injected[what] <= INJECTIONS_MAX


class Aimed:
    """The faults `HOT_KEY` and `UNCONFIRMED` of one run."""

    def __init__(self, cluster: SimCluster, injected: Callable[[str], None], crash: Crash) -> None:
        self._cluster = cluster
        self._injected = injected
        self._crash = crash
        self._rng = rng = cluster.rngs["aimed"]
        kinds = cluster.swarm.kinds
        self._hot_odds = pick(rng, (0.15, 0.3, 0.6)) if faults.HOT_KEY in kinds else 0.0
        self._snapshot_odds = pick(rng, (0.2, 0.5)) if faults.UNCONFIRMED in kinds else 0.0

    def sent(self, node: Node, message: Message) -> None:
        """Perhaps inject a fault while a scheduled batch is half answered, so that the batch must be recovered."""
        if self._hot_odds and isinstance(message, PreAccept) and message.kind and chance(self._rng, self._hot_odds):
            farthest_us = max(self._cluster.swarm.delay_us[node.me])
            self._cluster.after(between(self._rng, 0, 2 * farthest_us), self._upset, node, farthest_us)

    def noted(self, node: Node, event: str) -> None:
        """Perhaps crash a replica whose snapshot has just become durable."""
        if self._snapshot_odds and event == "snapshot_kept" and chance(self._rng, self._snapshot_odds):
            self._cluster.after(0, self._crash_unconfirmed, node)

    def _upset(self, coordinator: Node, delay_us: int) -> None:
        cluster, rng = self._cluster, self._rng
        other = pick(rng, [node for node in cluster.nodes if node is not coordinator])
        if cluster.now_us >= cluster.swarm.fault_us or not (coordinator.up and other.up):
            return
        lasts_us = log_between(rng, delay_us, 15 * delay_us)
        what = pick(rng, ("crash", "crash", "flap", "pause", "jump", "loss"))
        self._injected(faults.HOT_KEY)
        cluster.trace.line(f"{cluster.now_us} {what} at {coordinator.me} and {other.me} for {lasts_us}")
        if what == "flap":
            cluster.flap(coordinator, other, lasts_us)
        elif what == "pause":
            other.pause(cluster.now_us + lasts_us)
        elif what == "jump":
            other.jump(0 if cluster.has_exact_clocks else between(rng, -_SKEW_US, _SKEW_US))
        else:
            cluster.lose_sent(other)
            if what == "crash":
                cluster.lose_sent(coordinator)
                self._crash(coordinator, lasts_us)

    def _crash_unconfirmed(self, node: Node) -> None:
        cluster, rng = self._cluster, self._rng
        if cluster.now_us >= cluster.swarm.fault_us or not node.up:
            return
        self._injected(faults.UNCONFIRMED)
        if chance(rng, 0.5):  # its peers never hear of the snapshot from this incarnation
            cluster.lose_sent(node)
        if chance(rng, 0.7):
            self._crash(node, log_between(rng, 1_000, 200_000))
            return
        for each in cluster.nodes:
            if each.up:
                cluster.kill(each, log_between(rng, 1_000, 200_000))
