"""Ballot 0 of a scheduled instance: hold it, register it, answer to all, and decide or vote (L1 … L4, K1).

If A and E write one key at once, replicas near A get A's batch x first, and those near E get y first. Some answer "x
depends on y", others "y depends on x", and both batches need a second round trip. So on a hot key the coordinator names
a time, `process_at`. Each replica holds the batch until then, and only then *registers* it: it enters the conflict
index, and later answers name it. All see x before y, and give the same acknowledgements.

A hold is only a delay of a message, so no clock bears on safety. docs/explanation/hot-keys.md has the argument.

The *order quorum* (`oq`) is the majority that answers, to all. If its acknowledgements are equal and the instance is
*unanimous*, they decide it. An instance is unanimous if `oq` is the one majority that the epoch has fixed for this
purpose. In all other cases, each replica votes for the union of the acknowledgements. No other replica answers: the
union of another majority's acknowledgements could differ, and ballot 0 would have two values.

`protocol` and `coordinator` call these functions.
"""

from functools import reduce
from typing import Final

from epaxos.command import Batch
from epaxos.ids import InstanceId, ReplicaId, Vector, join
from epaxos.protocols.epaxos import accept_round
from epaxos.protocols.epaxos.acceptor import with_low_watermark
from epaxos.protocols.epaxos.instance import Held, Instance, Own, Phase
from epaxos.protocols.epaxos.kinds import UNANIMOUS, members
from epaxos.protocols.epaxos.messages import PreAccept, PreAcceptOK
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import SetTimer

HOLD: Final = "hold"
"""The name of the timer (HOLD, id), at which a held instance is registered."""


def on_preaccept(state: State, message: PreAccept) -> None:
    """Hold a scheduled batch until its agreed time. Hold a late batch too, until all received messages are read.

    A busy replica reads the late batches of several sites at once. If it processed them in the order in which it reads
    its sockets, its acknowledgements would differ from those of other replicas. The resulting votes would double the
    messages just when the processors are overloaded.

    A duplicate is ignored, since a second acknowledgement could differ from the first. If the first acknowledgement was
    lost, a recovery finishes the instance (L5).
    """
    instance = state.touch(message.id)
    if instance.phase is Phase.COM:
        state.send_commit(
            (message.id.lane,), instance, short=state.echoes.would_burden(message.id.lane, message.payload)
        )
        return
    state.know(instance, message.payload)
    if instance.init_dep is not None or instance.id in state.held:
        return
    hold(state, message)


def hold(state: State, message: PreAccept) -> None:
    """Keep a PreAccept until its time, for `hold_us` at most, so that a wrong clock cannot stall its keys (L2)."""
    early_us = message.process_at - state.now.cluster_us
    wait_us = min(early_us, state.hold_us)
    state.held[message.id] = Held(state.now.cluster_us + wait_us, -early_us, message)
    state.effects.append(SetTimer(timer=(HOLD, message.id), at_us=state.now.mono_us + max(0, wait_us)))


def release(state: State, id_: InstanceId) -> list[Instance]:
    """Register a held batch, after all held batches with an earlier time, and return those instances.

    The order is restored here, because setting the clock can reorder the timers.
    """
    last = state.held.get(id_)
    if last is None:
        return []
    earlier = sorted((held.until_us, other) for other, held in state.held.items() if held.until_us < last.until_us)
    instances = [*(state.live[other] for _, other in earlier), state.live[id_]]
    for instance in instances:
        _register(state, instance)
    return instances


def _register(state: State, instance: Instance) -> None:
    """Register a held batch. A member of the order quorum also saves its acknowledgement, and sends it to all (L3).

    Every replica derives the value of ballot 0 from these acknowledgements. Say that B answered x with {}, forgot that
    in a crash, and answered {y}. A would decide {} from the first acknowledgement, and C would vote for {y} from the
    second.

    A replica outside that quorum sends no answer, so its record needs no sync of its own.
    """
    _, late_us, message = state.held.pop(instance.id)
    if instance.bal:  # a recovery has been told that this replica gave no acknowledgement
        return
    instance.init_dep = message.init_dep
    instance.kind = message.kind
    instance.oq = message.oq
    found = state.index.preaccept(instance.id, message.payload, message.init_dep)
    state.note_overlap(message, found)
    if state.me not in members(message.oq):
        state.save(instance, urgent=False)
        return
    instance.phase = Phase.PRE
    instance.dep = instance.ack_dep = with_low_watermark(state, found, instance.id.lane)
    state.due.append((state.save(instance), instance.id, Own.ANSWER, 0))
    state.send(state.others, PreAcceptOK(id=instance.id, dep=instance.ack_dep, late_by=late_us))


def on_answer(state: State, peer: ReplicaId, message: PreAcceptOK) -> Instance | None:
    """Keep a quorum member's acknowledgement, which may overtake the PreAccept. Return the instance if undecided."""
    if message.id in state.decided:
        return None
    instance = state.touch(message.id)
    instance.answers[peer] = message.dep
    return instance


def own_answer_durable(state: State, instance: Instance) -> None:
    """Count this replica's own acknowledgement, now that it is on disk.

    Say that A counted it earlier, decided x, replied to its client and lost power. A recovery would hear from A that it
    never answered, conclude that x was not unanimous, and drop the write.
    """
    assert instance.ack_dep is not None
    instance.answers[state.me] = instance.ack_dep


def weigh(state: State, instance: Instance) -> tuple[Batch, Vector] | None:
    """Once the whole order quorum has answered, return the decision if there is one (K1), or else vote (L4).

    Equal acknowledgements decide a unanimous instance, even after this replica has promised a higher ballot or voted.
    Every recovery hears one of these acknowledgements, since majorities overlap, and takes it as the value to keep. So
    no recovery decides a different value.

    A vote is not allowed after that promise. Suppose that C recovers the instance, hears that we have not voted, and
    proposes a NOP. Our late vote could complete a majority for the batch, and the instance would have two decisions.

    A vote also needs all acknowledgements. If A answers {}, B {y} and C {z}, a replica that had heard only A and B
    would vote for {y}, and another for {z}. Ballot 0 would have two values.
    """
    if instance.phase is Phase.COM or len(instance.answers) < state.quorums.slow:
        return None
    # The whole quorum has answered, so the batch's time has come, and the clock here is behind. Hold it no longer.
    if instance.id in state.held:
        _register(state, instance)
    if not instance.kind:  # the PreAccept is not registered here, so its kind is unknown
        return None
    assert instance.batch is not None
    answers = set(instance.answers.values())
    if instance.kind == UNANIMOUS and len(answers) == 1:
        return instance.batch, answers.pop()
    if not instance.bal and instance.phase < Phase.ACC:
        accept_round.unasked(state, instance, instance.batch, reduce(join, answers))
    return None
