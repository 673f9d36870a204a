"""The Accept round: single-decree Paxos for one instance, with votes that go to all replicas.

The coordinator's slow path (ballot 0) and recoveries (ballots above 0) use it. They differ only in how they chose the
value.

A value is decided once a slow quorum has voted for it at one ballot. Every recovery asks a slow quorum, so it meets one
of these votes and repeats the value. For that, a vote must be on disk before anyone counts it, must hold its batch, and
must not be cast below a promised ballot. Say that A and B vote for x, and A replies to its client and dies. C recovers
x with B. If B had lost its vote in a crash, or had voted only after it told C that it had none, C would decide a NOP.

A value is a batch with its dependencies (`dep`), or a *NOP*, which has no effect. A *slow quorum* is a majority. A
replica that has *promised* a ballot casts no vote below it. docs/reference/rules.md lists ids such as I6.
"""

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import Ballot, InstanceId, ReplicaId, Vector, ballot_owner
from epaxos.protocols.epaxos.instance import Instance, Own, Phase
from epaxos.protocols.epaxos.messages import Accept, AcceptOK, Nack, Proposal
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NOTHING


def owner(id_: InstanceId, ballot: Ballot, n: int) -> ReplicaId:
    """Return the replica that may propose at `ballot`. At 0 that is the coordinator.

    With one proposer a ballot has one value (I6). A recovery could not choose between two votes of the same ballot.
    """
    return ballot_owner(ballot, n) if ballot else id_.lane


def propose(
    state: State,
    instance: Instance,
    ballot: Ballot,
    payload: Payload,
    dep: Vector,
    with_batch: tuple[ReplicaId, ...] = (),
) -> None:
    """Vote for this replica's own proposal, and send Accept, which leaves once that vote is durable.

    The peers in `with_batch` already have the batch, so their Accept omits it.

    Receivers count Accept as the vote of its sender. If Accept left before that vote was durable, a crash could erase a
    vote that receivers have already counted.
    """
    _vote(state, instance, ballot, payload, dep)
    state.send(with_batch, Accept(id=instance.id, ballot=ballot, payload=None, dep=dep))
    state.send(state.others_than(with_batch), Accept(id=instance.id, ballot=ballot, payload=payload, dep=dep))


def propose_early(state: State, instance: Instance, dep: Vector, with_batch: tuple[ReplicaId, ...]) -> None:
    """Begin the slow path with a Proposal, which waits for no disk. This replica's vote follows like any other (E6).

    A crash may lose every record of the instance here. Ballot 0 has one value all the same: its PreAccept has left, so
    the slot is reserved, and no later incarnation proposes at ballot 0 (E2).
    """
    batch = instance.batch
    assert batch is not None
    state.send(with_batch, Proposal(id=instance.id, ballot=0, payload=None, dep=dep), NOTHING)
    state.send(state.others_than(with_batch), Proposal(id=instance.id, ballot=0, payload=batch, dep=dep), NOTHING)
    _vote(state, instance, 0, batch, dep)
    state.send(state.others, _vote_message(instance))


def unasked(state: State, instance: Instance, batch: Batch, dep: Vector) -> None:
    """Vote at ballot 0 of a scheduled instance, without waiting for an Accept: only one value is possible (L4).

    For a *scheduled* (hot-key) instance, the coordinator names one majority. Each member acknowledges only once, and
    the value is the union of their acknowledgements. So all replicas compute the same value.
    """
    _vote(state, instance, 0, batch, dep)
    state.send(state.others, _vote_message(instance))


def ask_again(state: State, instance: Instance, peers: tuple[ReplicaId, ...]) -> None:
    """Send this replica's proposal again to those of `peers` whose vote is not known.

    Receivers count the copy as this replica's vote too, so the copy waits until that vote is durable. A peer to which
    an earlier copy may still be under way is skipped, since another copy would only lengthen its queue (R5).
    """
    voted: set[ReplicaId] = instance.votes.get((instance.abal, instance.nop, instance.dep), set())
    payload = instance.payload
    assert payload is not None
    message = Accept(id=instance.id, ballot=instance.abal, payload=payload, dep=instance.dep)
    peers = state.echoes.lacking((p for p in peers if p not in voted), instance.id, payload)
    state.send(peers, message, after=instance.write_seq)


def _vote(state: State, instance: Instance, ballot: Ballot, payload: Payload, dep: Vector) -> None:
    """Cast this replica's vote and save it. The replica counts the vote itself once it is durable."""
    state.promise(instance, ballot)
    instance.phase = Phase.ACC
    instance.abal = ballot
    instance.nop = payload is NOP
    instance.dep = dep
    if isinstance(payload, Batch):
        state.know(instance, payload)
    write_seq = state.save(instance)
    state.due.append((write_seq, instance.id, Own.VOTE, ballot))


def on_accept(state: State, peer: ReplicaId, message: Accept) -> Instance | None:
    """Vote for a proposal, unless a guard forbids it. Return the instance if there may be something to decide.

    A replica that has promised a higher ballot does not vote, since it has already reported all its lower votes to a
    recoverer. Say that B has told C that it has not voted, and C proposes a NOP. If B now voted for A's delayed
    proposal, A and B would decide the batch, and B and C the NOP.

    A replica that knows the decision answers with it, and never votes again. After garbage collection a recovery may
    propose a NOP for an acknowledged write, and only this refusal keeps that NOP from getting a quorum (S59). If the
    proposer has the batch, and a copy would delay other messages on the link, the answer leaves the batch out.

    A repeated Accept gets the same vote again, since the first message may have been lost.
    """
    instance = state.touch(message.id)
    if owner(instance.id, message.ballot, state.n) != peer:
        state.note("wrong_owner", instance, f"Accept({message.ballot}) from {peer}")
        return None
    if instance.phase is Phase.COM:
        if message.payload is NOP:  # the proposer of a NOP may lack the batch, so it gets the whole decision
            state.tell(peer, instance)
        else:
            state.send_commit((peer,), instance, short=state.echoes.would_burden(peer, instance.batch))
        return None
    if message.ballot < instance.bal:
        state.send((peer,), Nack(id=instance.id, ballot=instance.bal))
        return None
    payload = instance.batch if message.payload is None else message.payload
    # If the PreAccept was lost, the batch is unknown here. Do not vote then, since a recovery needs the batch from a
    # voter. The repeated Accept will carry it.
    if payload is None:
        return None
    if instance.phase is Phase.ACC and instance.abal == message.ballot:
        state.send(state.others, _vote_message(instance))
    else:
        _vote(state, instance, message.ballot, payload, message.dep)
        state.send(state.others, _vote_message(instance))
    # An Accept left after its sender's vote was durable, so it counts as that vote. A Proposal did not wait (S75).
    if not isinstance(message, Proposal):
        _count(instance, message.ballot, message.payload is NOP, message.dep, peer)
    return instance


def _vote_message(instance: Instance) -> AcceptOK:
    return AcceptOK(id=instance.id, ballot=instance.abal, nop=instance.nop, dep=instance.dep)


def on_accept_ok(state: State, peer: ReplicaId, message: AcceptOK) -> Instance | None:
    """Count another replica's vote. Every replica counts, and so learns the decision one message earlier.

    A decided instance needs no more votes. The coordinator notes in `with_batch` the voters that have the batch, and
    leaves it out of their Commit. A peer that was noted in error would have to ask for the batch before it can decide.
    """
    if message.id in state.decided:
        return None
    instance = state.touch(message.id)
    if instance.leading is not None and not message.nop:
        instance.leading.with_batch.add(peer)  # a vote for a NOP does not show that its sender has the payload
    _count(instance, message.ballot, message.nop, message.dep, peer)
    return instance


def _count(instance: Instance, ballot: Ballot, nop: bool, dep: Vector, voter: ReplicaId) -> None:
    """Count a vote for its ballot and value, never for the ballot alone.

    Votes of different ballots never add up, even for equal values. Among three replicas, A votes for x at ballot 0, B
    for a NOP at ballot 2, and C for x at ballot 3. A majority has voted for x. Yet a recovery that hears A and B
    repeats the newer of their votes, and decides the NOP.
    """
    instance.votes.setdefault((ballot, nop, dep), set()).add(voter)


def own_vote_durable(state: State, instance: Instance, ballot: Ballot) -> None:
    """Count this replica's own vote, now that it is on disk, unless a later one has replaced it.

    If a later vote has replaced it, the instance holds the later value, which must not count for this ballot, and may
    not be on disk yet.
    """
    if instance.phase is Phase.ACC and instance.abal == ballot:
        _count(instance, ballot, instance.nop, instance.dep, state.me)


def chosen(state: State, instance: Instance) -> tuple[Payload, Vector] | None:
    """Return the value that a slow quorum voted for, if its payload is known.

    Votes do not carry the batch, and nothing can execute without it. The decision then waits for a message that has it.
    """
    if instance.phase is Phase.COM:
        return None
    for (_, nop, dep), voters in instance.votes.items():
        if len(voters) >= state.quorums.slow:
            payload = NOP if nop else instance.batch
            return None if payload is None else (payload, dep)
    return None
