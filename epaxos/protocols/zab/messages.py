"""The messages of Zab. `epoch` is the sender's accepted epoch; `zxid_epoch` and `counter` are a zxid.

The counter is the log index, and does not restart with an epoch. These epochs are Zab's terms, not those of membership.
"""

from epaxos.command import Payload
from epaxos.messages import BOOL, LANE, NUMBER, PAYLOAD, SLOT, TERM, Message, message, wire


@message(96)
class Notification(Message):
    """A replica without a leader to all: it votes for `leader` in this round.

    `current`, `zxid_epoch` and `counter` are the current epoch and the last zxid of `leader`.
    """

    round: int = wire(NUMBER)
    current: int = wire(TERM)
    zxid_epoch: int = wire(TERM)
    counter: int = wire(SLOT)
    preferred: bool = wire(BOOL)
    leader: int = wire(LANE)


@message(97)
class FollowerInfo(Message):
    """A replica to the winner of this round of elections: the sender's accepted epoch.

    With round 0, the message goes to an outdated leader instead, to tell it that a later epoch exists.
    """

    epoch: int = wire(TERM)
    round: int = wire(NUMBER)


@message(98)
class NewEpoch(Message):
    """Prospective leader to all: accept this epoch, and no proposals of earlier leaders."""

    epoch: int = wire(TERM)


@message(99)
class AckEpoch(Message):
    """Follower to leader: the follower's current epoch and last zxid.

    After a lost message, it also asks for a new synchronisation.
    """

    epoch: int = wire(TERM)
    current: int = wire(TERM)
    zxid_epoch: int = wire(TERM)
    counter: int = wire(SLOT)


@message(100)
class Diff(Message):
    """Leader to follower: the leader's history has the follower's last zxid, and the proposals after it follow."""

    epoch: int = wire(TERM)
    zxid_epoch: int = wire(TERM)
    counter: int = wire(SLOT)


@message(101)
class Trunc(Message):
    """Leader to follower: the leader's history lacks the follower's last zxid.

    The nearest zxid before it that the leader has is (`to_epoch`, `to`).
    """

    epoch: int = wire(TERM)
    zxid_epoch: int = wire(TERM)
    counter: int = wire(SLOT)
    to_epoch: int = wire(TERM)
    to: int = wire(SLOT)


@message(102)
class Snap(Message):
    """Leader to follower: the history is compacted up to `counter`, so the follower needs a snapshot."""

    epoch: int = wire(TERM)
    counter: int = wire(SLOT)


@message(103)
class NewLeader(Message):
    """Leader to follower: the initial history of this epoch ends at `counter`."""

    epoch: int = wire(TERM)
    counter: int = wire(SLOT)


@message(104)
class AckNewLeader(Message):
    """Follower to leader: its disk has the history up to `counter`, and this epoch as the current one."""

    epoch: int = wire(TERM)
    counter: int = wire(SLOT)


@message(105)
class Proposal(Message):
    """Leader to follower: the next transaction, and the counter up to which the history is committed."""

    epoch: int = wire(TERM)
    zxid_epoch: int = wire(TERM)
    counter: int = wire(SLOT)
    payload: Payload = wire(PAYLOAD)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(106)
class Ack(Message):
    """Follower to leader: the follower's disk has the history up to `counter`."""

    epoch: int = wire(TERM)
    counter: int = wire(SLOT)
    round: int = wire(SLOT)


@message(107)
class Commit(Message):
    """Leader to follower, also as a heartbeat: the history is committed up to `commit`, and was sent up to `sent`.
    `round` 0 asks for no answer except AckEpoch."""

    epoch: int = wire(TERM)
    sent: int = wire(SLOT)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)
