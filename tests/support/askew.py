"""The sequencer protocol with a fault that a test chooses."""

from epaxos.protocols.execution.interface import Executor
from epaxos.protocols.execution.total import TotalExecutor
from epaxos.protocols.interface import Decide, LogView, Protocol, ProtocolConfig, Random, index_id
from epaxos.protocols.registry import Factory
from tests.search.sim.sequencer import Sequencer


def factory(kind: type[Sequencer]) -> Factory:
    def build(config: ProtocolConfig, rng: Random, log: LogView) -> tuple[Protocol, Executor]:
        return kind(config, rng, log), TotalExecutor(config.n)

    return build


class Askew(Sequencer):
    """One replica takes every second pair of batches the wrong way round."""

    def _decision(self, index: int) -> Decide:
        decision = super()._decision(index)
        if self._config.me != 2:
            return decision
        other = index + 1 if index % 2 else index - 1
        return Decide(id=index_id(other), payload=decision.payload, order=other)
