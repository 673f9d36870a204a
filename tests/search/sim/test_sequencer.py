"""The engine drives a protocol it has never heard of, and the simulator finds out when that protocol is wrong."""

from collections.abc import Iterator

import pytest

from epaxos.command import Batch
from epaxos.messages import Message
from epaxos.protocols.interface import NOTHING, Decide, Effect, Send
from epaxos.testing.sim.seeds import run_seed
from epaxos.testing.sim.silence import SILENCES
from tests.search.sim.sequencer import Poll, Sequencer
from tests.support.askew import Askew, factory

pytestmark = pytest.mark.slow

SEEDS = range(20)


@pytest.mark.parametrize("n", [1, 3, 5])
def test_a_minimal_sequencer_protocol_passes_all_invariants(n: int) -> None:
    """Its leader is fixed, so it cannot serve while that replica is silent."""
    results = [run_seed(seed, protocol=factory(Sequencer), n=n, without=SILENCES) for seed in SEEDS]
    assert [result.violations for result in results] == [()] * len(SEEDS)
    assert all(result.counts for result in results)
    assert sum(result.lives for result in results) > 1.5 * n * len(SEEDS), "too few crashes to mean anything"
    assert sum(result.outcomes["done"] for result in results) > 25 * len(SEEDS)


class Hasty(Sequencer):
    """Acts on the order of a batch before that is durable."""

    def _accept(self, index: int, batch: Batch) -> Iterator[Effect]:
        for effect in super()._accept(index, batch):
            if isinstance(effect, Decide):
                effect = Decide(id=effect.id, payload=effect.payload, order=effect.order, after=NOTHING)
            yield effect


class Repetitive(Sequencer):
    """Puts a batch in order as often as it is asked to."""

    def _know(self, index: int, batch: Batch) -> None:
        super()._know(index, batch)
        self._places.pop(batch.name)


class Silent(Sequencer):
    """Never answers who asks for what he missed."""

    def _receive(self, peer: int, message: Message) -> Iterator[Effect]:
        return iter(()) if isinstance(message, Poll) else super()._receive(peer, message)


class Chatty(Sequencer):
    """Answers each message with another one, for ever."""

    def _receive(self, peer: int, message: Message) -> Iterator[Effect]:
        yield from super()._receive(peer, message)
        yield Send(peers=(peer,), message=message)


class Broken(Sequencer):
    """Raises."""

    def _receive(self, peer: int, message: Message) -> Iterator[Effect]:
        raise KeyError(peer)


@pytest.mark.parametrize(
    ("kind", "invariants"),
    [
        (Hasty, {"agreement", "equal_order", "answers"}),
        (Repetitive, {"at_most_once"}),
        (Silent, {"catch_up"}),
        (Askew, {"agreement"}),
        (Broken, {"exception"}),
    ],
)
def test_the_simulator_catches_a_faulty_sequencer_protocol(kind: type[Sequencer], invariants: set[str]) -> None:
    runs = (run_seed(seed, protocol=factory(kind), n=3) for seed in SEEDS)
    found = ((run.seed, violation) for run in runs for violation in run.violations)
    seed, violation = next((seed, each) for seed, each in found if each.partition(":")[0] in invariants)
    assert f"epaxos sim --seed {seed}" in violation


def test_the_simulator_stops_a_run_that_would_never_end() -> None:
    (violation,) = run_seed(1, protocol=factory(Chatty), n=3).violations
    assert violation.startswith("convergence") and "events" in violation
