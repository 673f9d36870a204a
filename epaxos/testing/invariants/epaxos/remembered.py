"""A replica that has registered a command names it in every later answer about a conflicting one."""

from collections import defaultdict

from epaxos.command import Batch
from epaxos.ids import MAX_SLOT, InstanceId, ReplicaId, Vector, covers
from epaxos.messages import Message
from epaxos.protocols.epaxos.instance import record_key
from epaxos.protocols.epaxos.messages import PreAccept, PreAcceptOK, RecoverOK, Validate, ValidateOK, ValidatePart
from epaxos.protocols.interface import LogView
from epaxos.quorums import MAX_REPLICAS
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant

Slots = list[int]
"""For each lane, the highest registered slot."""


class RegisteredForEver(Invariant):
    """Look at the first answer of each replica about each id; a repeated answer is the stored one.

    An answer that an earlier incarnation stored and never sent is not a first one either. It is on the disk that the
    present incarnation found.
    """

    name = "registered_for_ever"
    reason = "A fast commit rests on the answers of replicas that would have named every conflicting command."
    inside = True
    messages = (PreAccept, PreAcceptOK, Validate, ValidateOK, ValidatePart, RecoverOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._touches: dict[InstanceId, dict[bytes, bool]] = defaultdict(dict)
        """The keys of each command -> True if it writes them."""
        self._registered: dict[ReplicaId, dict[bytes, tuple[Slots, Slots]]] = defaultdict(dict)
        """By replica and key: the commands that touch the key, and those that write it."""
        self._submitted: dict[tuple[ReplicaId, bytes], list[int]] = {}
        """By lane and key: the last slot that touches the key, and the last that writes it."""
        self._init_deps: dict[InstanceId, Vector] = {}
        """The `initDep` of each immediate instance."""
        self._answered: set[tuple[ReplicaId, InstanceId]] = set()
        self._known: set[tuple[ReplicaId, InstanceId]] = set()
        """Each replica with each id that it has registered."""
        self._found: dict[ReplicaId, LogView] = {}
        """The disk of each replica as its present incarnation found it."""

    def began(self, incarnation: Incarnation) -> None:
        if incarnation.number > 1 and (replicas := self.record.replicas()):
            self._found[incarnation.replica] = replicas[incarnation.replica].disk.copy()

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAcceptOK):
            if (incarnation.replica, message.id) not in self._answered:
                # It need not name later ids of the same lane. Their coordinator has ordered them after this one.
                lane, dep = message.id.lane, message.dep
                self._answer(incarnation, message.id, dep, (*dep[:lane], MAX_SLOT, *dep[lane + 1 :]))
        elif isinstance(message, PreAccept):
            self._know(message.id, message.payload)
            self._own_lane(incarnation, message.id, message.init_dep)
            if not message.kind and (incarnation.replica, message.id) not in self._answered:
                self._init_deps[message.id] = message.init_dep
                self._answer(incarnation, message.id, message.init_dep, message.init_dep)
        elif isinstance(message, Validate):
            self._know(message.id, message.payload)
        elif isinstance(message, ValidateOK):
            self._register(incarnation.replica, message.id)
        elif isinstance(message, RecoverOK) and message.registered:
            self._know(message.id, message.payload)
            self._register(incarnation.replica, message.id)

    def _own_lane(self, incarnation: Incarnation, id_: InstanceId, init_dep: Vector) -> None:
        """No answer adds to an id's own lane, so `initDep` must name the conflicts there, registered or not (L1)."""
        for key, writes in self._touches[id_].items():
            last = self._submitted.setdefault((id_.lane, key), [0, 0])
            if init_dep[id_.lane] < last[not writes] < id_.slot:
                raise self.no(f"{incarnation} submits {id_} with {init_dep}, after slot {last[not writes]} on {key!r}")
            for mode in range(1 + writes):
                last[mode] = max(last[mode], id_.slot)

    def _know(self, id_: InstanceId, batch: Batch | None) -> None:
        touches = self._touches[id_]
        if not touches and batch is not None:
            for command in self.record.unpack(batch).touches:
                for key, writes in command:
                    touches[key] = writes or touches.get(key, False)
            for replica in range(MAX_REPLICAS):  # its messages so far may have left the batch out (R10)
                if (replica, id_) in self._known:
                    self._register(replica, id_)

    def _answer(self, incarnation: Incarnation, id_: InstanceId, dep: Vector, named: Vector) -> None:
        replica = incarnation.replica
        self._answered.add((replica, id_))
        registered = self._registered[replica]
        for key, writes in self._touches[id_].items():
            slots = registered.get(key)
            if slots and self._lacks(replica, id_, slots[not writes], named) and not self._is_old(replica, id_):
                known = slots[not writes][: len(dep)]
                raise self.no(
                    f"{incarnation} answers {dep} about {id_}, and has registered commands on {key!r} up to {known}"
                )
        self._register(replica, id_)

    def _lacks(self, replica: ReplicaId, id_: InstanceId, slots: Slots, named: Vector) -> bool:
        """True if an answer lacks one of the registered `slots`.

        The replica's own PreAccept may have overtaken the answer, which waited for the disk (E1). Its `initDep` then
        names `id_`.
        """
        if any(slots[lane] > slot for lane, slot in enumerate(named) if lane != replica):
            return True
        own = (InstanceId(id_.epoch, slot, replica) for slot in range(named[replica] + 1, slots[replica] + 1))
        rivals = (one for one in own if one != id_ and (replica, one) in self._known and self._conflict(one, id_))
        return any(one not in self._init_deps or not covers(self._init_deps[one], id_) for one in rivals)

    def _conflict(self, one: InstanceId, other: InstanceId) -> bool:
        others = self._touches[other]
        return any(key in others and (writes or others[key]) for key, writes in self._touches[one].items())

    def _is_old(self, replica: ReplicaId, id_: InstanceId) -> bool:
        found = self._found.get(replica)
        return found is not None and found.get(record_key(b"i", id_)) is not None

    def _register(self, replica: ReplicaId, id_: InstanceId) -> None:
        self._known.add((replica, id_))
        registered = self._registered[replica]
        for key, writes in self._touches[id_].items():
            slots = registered.get(key)
            if slots is None:
                slots = registered[key] = [0] * MAX_REPLICAS, [0] * MAX_REPLICAS
            for each in slots[: 1 + writes]:
                each[id_.lane] = max(each[id_.lane], id_.slot)
