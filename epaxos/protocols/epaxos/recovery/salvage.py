"""Salvage: the best guess at the unexecuted instances, from the records of fewer replicas than a recovery needs.

`epaxos recover` calls it through `Protocol.salvage`. It only reads the logs. A running replica never uses it.

A *NOP* is a decision without effect. An id that a guess depends on needs a decision too, or that guess could never
execute. A dependency on a slot includes all lower slots of its lane. The *owner* of a slot is the replica whose lane it
is in.
"""

from collections.abc import Iterator, Sequence
from functools import reduce

from epaxos.command import NOP
from epaxos.ids import EPOCH, Frontier, InstanceId, Vector, join
from epaxos.protocols.epaxos.instance import Instance, Phase, record_id, record_key
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import Evidence, Salvaged


def salvage(states: Sequence[State], executed: Frontier) -> Iterator[Salvaged]:
    """Yield a decision for every unexecuted id that a record names or depends on. An unknown id becomes a NOP.

    A reserved slot without a batch is missing too, even if its owner has survived. The lost peers may have decided a
    write there that never reached the owner's disk (E6).
    """
    copies: dict[InstanceId, list[Instance]] = {}
    for state in states:
        for instance in _unexecuted(state, executed):
            copies.setdefault(instance.id, []).append(instance)
    reach = zero = states[0].zero
    for instances in copies.values():
        guess = _guess(instances, zero)
        assert isinstance(guess.order, tuple)
        reach = join(reach, guess.order)
        yield guess
    for lane, last in enumerate(reach):
        for slot in range(executed.watermark[lane] + 1, last + 1):
            id_ = InstanceId(EPOCH, slot, lane)
            if id_ not in copies and id_ not in executed:
                yield Salvaged(id_, NOP, zero, Evidence.MISSING)


def _unexecuted(state: State, executed: Frontier) -> Iterator[Instance]:
    for lane, slot in enumerate(executed.watermark):
        first = InstanceId(EPOCH, slot + 1, lane)
        last = InstanceId(EPOCH, 0, lane + 1)
        for key, _ in state.log.scan(record_key(b"i", first), record_key(b"i", last)):
            if (id_ := record_id(key)) not in executed and (instance := state.load(id_)) is not None:
                yield instance


def _guess(copies: Sequence[Instance], zero: Vector) -> Salvaged:
    """Guess the decision of one instance from its copies. Keep a known decision, or else any copy of the batch.

    Say that the only survivor C has the batch, and has voted for a NOP in a recovery that never ended. The lost
    replicas A and B may have decided the batch, and replied to its client. So the batch is kept. Among its copies the
    newest vote wins, as in Paxos.
    """
    for each in copies:
        if each.phase is Phase.COM and each.payload is not None:
            return Salvaged(each.id, each.payload, each.dep or zero, Evidence.COMMITTED)
    best = max(copies, key=lambda each: (each.batch is not None, not each.nop, each.phase, each.abal))
    if best.batch is None:
        return Salvaged(best.id, NOP, zero, Evidence.MISSING)
    if best.phase is Phase.ACC and not best.nop:
        return Salvaged(best.id, best.batch, best.dep, Evidence.ACCEPTED)
    # A fast decision has exactly the dependencies that the coordinator proposed (`init_dep`), and a slow decision has
    # at least those. The decision of a scheduled (hot-key) instance includes the dependencies of every acknowledgement.
    answers = (each.ack_dep for each in copies if each.kind and each.ack_dep)
    return Salvaged(best.id, best.batch, reduce(join, answers, best.init_dep or zero), Evidence.PREACCEPTED)
