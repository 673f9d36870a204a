"""A fault after any step of a promotion, which outlasts the timeout, and a second fault as the first one ends.

No replica stops, `Rejected` means that nothing has changed, and the promotion succeeds once the faults are over.
"""

from collections import defaultdict
from functools import partial
from itertools import chain, count, cycle
from random import Random

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.membership.change import UNDECIDED
from tests.support.cases import slow_except
from tests.support.cluster import Outcomes, at_step, small, until
from tests.support.members import join, named, start_early
from tests.support.supervisor import insist, serving, supervised
from tests.support.task_order import draw_order_from
from tests.support.watchdog import note_progress

TIMEOUT_MS = 1_000
FAULT_S = 2.5


class Promotion:
    """CA promotes a learner while VA takes writes. A subclass says how."""

    early, learner, after = ("CA", "VA", "IR"), "OR", ("CA", "VA", "IR", "OR")
    """The voters that run at first, the learner, and the voters after its promotion."""

    def __init__(self, cluster):
        self.cluster, self.outcomes, self._numbers = cluster, Outcomes(), count()
        self._stopped = []

    async def prepare(self):
        join(self.cluster, self.learner)
        await insist(self.cluster, "CA", partial(self.ask, dry_run=True))

    async def run(self):
        """Return what the operator is told."""
        try:
            await self.ask(self.cluster.replicas["CA"])
        except epaxos.Rejected:
            return "rejected"
        except epaxos.Unknown:
            return "unknown"
        return "done"

    async def finish(self, told):
        """Do as an operator does after the faults."""
        if told == "unknown":
            await insist(self.cluster, "VA", lambda replica: replica.settle())
        await serving(self.cluster, "CA", "VA")
        for name in "CA", "VA":
            await insist(self.cluster, name, lambda replica: replica.barrier())
        if self.learner in named(self.cluster, "VA"):
            assert told != "rejected"
        else:
            assert told != "done"
            await self.check(self.early)
            await insist(self.cluster, "CA", self.ask)

    async def write(self, name):
        await self.outcomes.propose(self.cluster.replicas[name], b"%d" % next(self._numbers))

    async def check(self, voters):
        """Demand that these are the voters, and that each of them serves."""
        await serving(self.cluster, *voters)
        for name in voters:
            await insist(self.cluster, name, lambda replica: replica.propose(b"?", writes=[b"k"]))
            assert named(self.cluster, name) == " ".join(voters)

    def inject(self, fault):
        kind, name = fault.replace("learner", self.learner).split()
        cluster, others = self.cluster, [each for each in self.cluster.disks if each != name]
        if kind == "stop":
            cluster.ask_to_stop(name, cancel=True)
            self._stopped.append(name)
        elif kind == "hang":
            cluster.disks[name].stick()
        for other in others:
            if kind == "cut":
                cluster.network.cut(name, other)
            elif kind == "deafen":
                cluster.network.wire(other, name).stall()

    def heal(self):
        self.cluster.network.heal()
        for disk in self.cluster.disks.values():
            disk.release()
        while self._stopped:
            self.cluster.launch(self._stopped.pop())


class Addition(Promotion):
    async def ask(self, replica, **options):
        await replica.add_members("OR", timeout_s=2, **options)


class Replacement(Promotion):
    after = ("CA", "VA", "OR")

    async def ask(self, replica, **options):
        await replica.replace_member("IR", "OR", timeout_s=2, **options)


class Latecomer(Promotion):
    """An initial member starts after a change of epoch, and the voters promote it without an operator."""

    early, learner, after = ("CA", "VA"), "IR", ("CA", "VA", "IR")

    async def prepare(self):
        await insist(self.cluster, "CA", lambda replica: replica.settle())
        self.cluster.launch("IR")
        await until(lambda: self.cluster.replicas["CA"].members()["change"])

    async def run(self):
        await until(lambda: "IR" in self.cluster.replicas)
        return "unknown" if UNDECIDED in str(self.cluster.events("CA", "change_postponed")) else "done"

    async def finish(self, told):
        pass


FAULTS = ("cut CA", "deafen CA", "hang CA", "stop CA", "cut learner", "stop learner", "stop VA")
"""A deaf replica still sends. `hang` means the replica's disk."""


class Steps(trio.abc.Instrument):
    """Lists the phase of the change at CA after each step of any task: the first word of its progress."""

    def __init__(self, replica):
        self.phases, self._changes = [], replica.changes

    def after_task_step(self, task):
        self.phases.append(self._changes.active.text.partition(" ")[0] if self._changes.active else "")


def play(config, kind, step=0, first=None, second=None, pause_s=0):
    """Run a promotion with a fault after this step, or with none. Return its outcome, and `Steps.phases`."""

    async def end_faults(promotion, injected):
        await injected.wait()
        await trio.sleep(FAULT_S)
        promotion.heal()
        if second:
            await trio.sleep(pause_s)
            promotion.inject(second)
            await trio.sleep(FAULT_S)
            promotion.heal()

    async def main():
        async with supervised(config) as cluster:
            promotion, injected = kind(cluster), trio.Event()
            await (start_early(cluster, *kind.early) if kind is Latecomer else cluster.start(*kind.early))
            await promotion.prepare()
            trio.lowlevel.add_instrument(steps := Steps(cluster.replicas["CA"]))
            with at_step(step, lambda: (promotion.inject(first), injected.set())):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(promotion.write, "VA")
                    nursery.start_soon(end_faults, promotion, injected)
                    told = await promotion.run()
                    trio.lowlevel.remove_instrument(steps)
                    if not step:
                        nursery.cancel_scope.cancel()
            await promotion.finish(told)
            await promotion.check(kind.after)
            promotion.outcomes.check(cluster)
            return told, steps.phases

    print(kind.__name__, step, first, second, pause_s)
    note_progress()
    draw_order_from(0)
    return trio.run(main, clock=MockClock(autojump_threshold=0))


def sweep(config, kind, choose):
    """Inject the (step, fault) that `choose` takes from the steps of each phase. Return the outcomes."""
    rng, steps, outcomes = Random(kind.__name__), defaultdict(list), set()
    for step, phase in enumerate(play(config, kind)[1], 1):
        steps[phase].append(step)
    for step, fault in choose(steps, rng):
        outcomes.add(play(config, kind, step, fault, rng.choice([None, *FAULTS]), rng.uniform(0.05, 1))[0])
    return outcomes


@pytest.mark.parametrize("kind", slow_except([Addition, Replacement, Latecomer], Replacement))
def test_promotion_survives_faults_in_each_phase(cluster_text, kind):
    def choose(steps, rng):
        yield steps["committing"][10], "deafen CA"  # the others decide the Stop, and its proposer does not hear of it
        yield steps["committing"][0], "stop CA"
        yield from zip(map(rng.choice, steps.values()), rng.sample(FAULTS, len(steps)), strict=True)

    assert "unknown" in sweep(small(cluster_text(3), request_timeout_ms=TIMEOUT_MS), kind, choose)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "stride"), [("epaxos", 149), ("raft", 149), pytest.param("epaxos", 1, marks=pytest.mark.long)]
)
@pytest.mark.parametrize("kind", [Addition, Replacement, Latecomer])
def test_promotion_survives_faults_at_any_step(cluster_text, kind, protocol, stride):
    def choose(steps, rng):
        return zip(sorted(chain(*steps.values()))[::stride], cycle(FAULTS))

    sweep(small(cluster_text(3), protocol, request_timeout_ms=TIMEOUT_MS), kind, choose)
