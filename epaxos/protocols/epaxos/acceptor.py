"""The acceptor: it answers PreAccept, adopts decisions and promises ballots. `accept_round` handles Accept.

Each command is proposed as an *instance* by the replica that got it from a client, its *coordinator*. The replicas must
agree on its dependencies: the conflicting instances that execute before it. If the coordinator fails, another replica
*recovers* the instance at a higher ballot, as in Paxos. It may decide a NOP, which drops the command.

`protocol` calls these handlers, which all follow three rules:

- A request about a decided instance is answered with the decision, whatever its ballot. Any other reply could help a
  recovery to decide a second value.
- An acknowledgement leaves only after the records that it rests on are durable. Suppose that B agrees with A's command
  x, A replies to its client and dies, and B forgets x in a power cut. B and C would find no trace of x, and drop an
  acknowledged write.
- Each ballot has one proposer, and ballot 0 is the coordinator's. Requests from any other replica are ignored, since
  two proposers could get two values decided under one ballot.
"""

from contextlib import suppress
from dataclasses import replace

from epaxos.command import NOP, Batch
from epaxos.errors import broken
from epaxos.ids import InstanceId, ReplicaId, Vector, ballot_owner, join
from epaxos.protocols.epaxos.instance import Instance, Phase
from epaxos.protocols.epaxos.messages import Commit, Nack, PreAccept, PreAcceptOK, Recover, RecoverOK
from epaxos.protocols.epaxos.state import State
from epaxos.storage.damage import SpoiledRecord


def on_preaccept(state: State, peer: ReplicaId, message: PreAccept) -> None:
    """Handle a PreAccept: register the command, add the conflicts known here, save the instance and acknowledge.

    To *register* a command is to enter it into the conflict index, so that every later answer about a conflicting
    command names it. Nothing else orders commands, so registering and answering are one step (I5). Say that A proposes
    x and C proposes y, both `INCR k`, and B is in both quorums. If x reaches B first, B answers y with {x}, and y
    executes after x everywhere. If B answered both with {}, each coordinator would run its own command first, and both
    clients would get 1.

    A duplicate gets the stored answer (I2). Say that B answered x with {}, and A decided x on that answer. If B
    answered a duplicate with {y}, a recovery would conclude that B had never agreed, and would drop x (S27, S44).

    A replica that has promised a higher ballot gives no first acknowledgement. B may have told the recoverer C that it
    has not seen x. If B agreed with x now, A could decide x while C decides a NOP.

    If the instance is decided already, the answer is a Commit. The Commit omits the batch if a copy would delay other
    messages on the link, since the coordinator has the batch.
    """
    instance = state.touch(message.id)
    if message.id.lane != peer:
        state.note("wrong_owner", instance, f"PreAccept from {peer}")
    elif instance.phase is Phase.COM:
        state.send_commit((peer,), instance, short=state.echoes.would_burden(peer, message.payload))
    elif instance.ack_dep is not None:
        state.send((peer,), PreAcceptOK(id=instance.id, dep=instance.ack_dep))
    elif instance.bal == 0 and instance.phase is Phase.INIT:
        instance.phase = Phase.PRE
        instance.init_dep = message.init_dep
        instance.oq = message.oq
        state.know(instance, message.payload)
        found = state.index.preaccept(instance.id, message.payload, message.init_dep)
        # A conflict that the coordinator missed is a sign of a hot key. Record that, or the batches on this key would
        # keep taking the slow path.
        state.note_overlap(message, found)
        instance.dep = instance.ack_dep = with_low_watermark(state, found, peer)
        state.save(instance)
        state.send((peer,), PreAcceptOK(id=instance.id, dep=instance.ack_dep))
    else:
        # This replica has promised a higher ballot or has voted, so it may no longer acknowledge the PreAccept (S28).
        # It keeps the batch, so that a later Commit need not carry the batch.
        state.know(instance, message.payload)
        state.send((peer,), Nack(id=instance.id, ballot=instance.bal))


def with_low_watermark(state: State, dep: Vector, lane: ReplicaId) -> Vector:
    """Return the acknowledgement `dep` to a PreAccept, joined with the low watermark (D6) and the reserved slots (E3).

    Both stand for commands that the conflict index lacks. The *low watermark* covers garbage-collected commands, and
    the *reserved slots* cover commands of this replica that a crash may have lost. Say that B submits y, forgets it in
    a crash, and then agrees with A's x without naming y. A replies to its client. A recovery of x that finds y at
    another replica reasons: "B had y first, so B cannot have agreed with x", and drops x (S69).

    `lane` is the instance's own lane. That entry of `dep` is left unchanged, since the coordinator knows all earlier
    commands of its lane. With a higher entry, A.5 could come to depend on A.7, and so on itself (D2).
    """
    joined = join(join(dep, state.low_watermark), state.reserved)
    return dep if joined is dep else (*joined[:lane], dep[lane], *joined[lane + 1 :])


def on_commit(state: State, message: Commit) -> Instance | None:
    """Return the instance that a Commit decides, or None if there is nothing to adopt. The ballot does not matter.

    A Commit without its payload decides nothing if the PreAccept was lost. The caller then asks for the batch.
    """
    if message.id in state.decided:
        if state.unreadable:
            state.borrow(message)
        check_agreement(state.decision(message.id), message)
        return None
    instance = state.touch(message.id)
    payload = instance.batch if message.payload is None else message.payload
    if payload is None:
        return None
    return instance


def check_agreement(instance: Instance, message: Commit) -> None:
    """Raise InvariantBroken if a Commit differs from the decision known here: the replicas would diverge (I7)."""
    nop = message.payload is NOP
    if nop != instance.nop or message.dep != instance.dep:
        here = (instance.nop, instance.dep)
        there = (nop, message.dep)
        raise broken(f"agreement violated at {instance.id}: (NOP?, dependencies) {here} here, {there} there")


def on_recover(state: State, peer: ReplicaId, message: Recover) -> None:
    """Handle a Recover for a range of slots: promise its ballot and send an answer for each slot.

    Each slot costs a record and a reply, so `limits.recover_slots` bounds the work for one message. Recoverers split
    longer ranges. Decisions are sent only up to `limits.catch_up_bytes`, as for a query (R7): a recoverer that was away
    may ask for more bytes of batches than fit in memory here. Its catch-up fetches the rest. Undecided slots are always
    answered.

    This replica *abstains* from a recovery, that is, does not answer, if the recovery needs a record that is damaged
    here. If it answered, the recoverer would count on this replica, and wait in vain for its answer to Validate (DR2).
    This replica also gives no answer for a slot whose own record is damaged.
    """
    if message.ballot == 0 or ballot_owner(message.ballot, state.n) != peer:
        return
    room_bytes = state.limits.catch_up_bytes
    for slot in range(message.first, min(message.last, message.first + state.limits.recover_slots - 1) + 1):
        id_ = InstanceId(message.epoch, slot, message.lane)
        if room_bytes <= 0 and id_ in state.decided:
            continue
        if not state.abstains(id_):
            with suppress(SpoiledRecord):  # skip a slot whose record is damaged, but answer for the rest
                instance = state.touch(id_)
                _promise(state, peer, instance, message.ballot)
                if instance.phase is Phase.COM and isinstance(instance.payload, Batch):
                    room_bytes -= len(instance.payload.data)


def _promise(state: State, peer: ReplicaId, instance: Instance, ballot: int) -> None:
    """Answer Recover for one instance: with its decision, with a Nack, or with what this replica knows of it.

    The third kind of answer is RecoverOK. It is a promise to cast no vote at a lower ballot, so the ballot is saved
    before the answer leaves. Say that B tells the recoverer C that it has not voted for x, and C proposes a NOP. If B
    forgot the promise in a crash, it could vote for the delayed proposal of the coordinator A. A and B would decide x,
    and B and C the NOP.
    """
    if instance.phase is Phase.COM:
        state.tell(peer, instance)
    elif ballot < instance.bal:
        state.send((peer,), Nack(id=instance.id, ballot=instance.bal))
    elif ballot > instance.bal:
        state.promise(instance, ballot)
        state.save(instance)
        answer = evidence(state, instance)
        state.send((peer,), replace(answer, payload=None) if state.echoes.is_omitted(instance.batch) else answer)
    elif instance.abal != ballot:
        # A repeated Recover: answer again, since the first answer may have been lost (S44), or the recoverer lacks the
        # batch (R10). That is unnecessary once this replica has voted at this ballot. `lacking` suppresses the copy
        # while the first answer may still be queued on the link.
        state.send(state.echoes.lacking((peer,), instance.id, instance.batch), evidence(state, instance))


def evidence(state: State, instance: Instance) -> RecoverOK:
    """Return the reply to a Recover: this replica's promised ballot, and its vote or acknowledgement, if any."""
    return RecoverOK(
        id=instance.id,
        ballot=instance.bal,
        abal=instance.abal,
        phase=int(instance.phase),
        nop=instance.nop,
        payload=instance.batch,
        dep=instance.dep or state.zero,
        registered=instance.init_dep is not None,
        init_dep=instance.init_dep or state.zero,
        kind=instance.kind,
        oq=instance.oq,
    )
