"""The commands of scenario files about scheduled instances: their plans, the fixed quorum, and wall clocks."""

from collections.abc import Iterator
from typing import Final

from epaxos.ids import MAX_SLOT, ReplicaId
from epaxos.messages import KINDS
from epaxos.protocols.epaxos.kinds import IMMEDIATE, Plan, bitmap
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.quorums import quorums
from epaxos.testing.scenarios.arguments import ScenarioError, Words, duration_us, number
from epaxos.testing.scenarios.narrator import Narrator


def _epaxos(narrator: Narrator, site: ReplicaId) -> EPaxos:
    protocol = narrator.cluster.sites[site].protocol
    if not isinstance(protocol, EPaxos):
        raise ScenarioError("only EPaxos schedules batches")
    return protocol


def _majority(narrator: Narrator, words: Words) -> int:
    sites, size = set(words.replicas()), quorums(narrator.cluster.n).slow
    if len(sites) != size:
        raise ScenarioError(f"a majority is {size} replicas, not {len(sites)}")
    return bitmap(sites)


def _plan(narrator: Narrator, words: Words) -> Iterator[str]:
    protocol, word = _epaxos(narrator, words.up()), words.take("a kind")
    if word not in KINDS:
        raise ScenarioError(f"{word!r} is not a kind; there are {', '.join(KINDS)}")
    kind = KINDS.index(word)
    oq = 0 if kind == IMMEDIATE else _majority(narrator, words)
    protocol.coordinator.contention.forced = Plan(kind, oq, duration_us(words.take("a duration")) if words else 0)
    return iter(())


def _core(narrator: Narrator, words: Words) -> Iterator[str]:
    core = _majority(narrator, words)
    for site in words.replicas() if words else range(narrator.cluster.n):
        _epaxos(narrator, site).state.fixed_quorum = core
    return iter(())


def _wall(narrator: Narrator, words: Words) -> Iterator[str]:
    narrator.cluster.set_wall(words.replica(), number("wall", words.take("a number of microseconds"), 0, MAX_SLOT))
    return iter(())


VERBS: Final = (
    (
        "plan SITE KIND [SITES [TIME]]",
        "the next batch of SITE is `immediate`, or else `voted` or `unanimous` with this order quorum, and held until"
        " TIME after its submission",
        _plan,
    ),
    ("core SITES [AT]", "this is the fixed quorum until the next restart, at all replicas or at the sites AT", _core),
    ("wall SITE MICROSECONDS", "the wall clock of SITE is set; it begins at 1000000000", _wall),
)
"""(words, description, function)"""
