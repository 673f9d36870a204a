"""The messages of Viewstamped Replication. An op is a log index, and `op_view` the view that first proposed it.

The paper puts whole logs into DoViewChange, StartView and RecoveryResponse. Here a message carries one batch at most,
and its receiver asks for the entries that it lacks.
"""

from epaxos.command import Payload
from epaxos.messages import BOOL, NUMBER, PAYLOAD, SLOT, TERM, Message, message, wire


@message(80)
class Prepare(Message):
    """Primary to backup: the next operation of this view, and the commit number."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    payload: Payload = wire(PAYLOAD)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(81)
class PrepareOK(Message):
    """Backup to primary: the backup is normal in this view, and its disk has the log up to `op`."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    round: int = wire(SLOT)


@message(82)
class Commit(Message):
    """Primary to backup, also as a heartbeat: the commit number, and the last operation that was sent. `round` 0 asks
    for no answer except GetState."""

    view: int = wire(TERM)
    sent: int = wire(SLOT)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(83)
class StartViewChange(Message):
    """Any replica to all: the sender wants `view`. With `begun`, it has left all earlier views."""

    view: int = wire(TERM)
    begun: bool = wire(BOOL)


@message(84)
class DoViewChange(Message):
    """Any replica to the new primary: the sender's last normal view, the end of its log, and its commit number."""

    view: int = wire(TERM)
    normal: int = wire(TERM)
    op: int = wire(SLOT)
    op_view: int = wire(TERM)
    commit: int = wire(SLOT)


@message(85)
class GetLog(Message):
    """New primary to the replica with the best log: send the operations after `op`."""

    view: int = wire(TERM)
    op: int = wire(SLOT)


@message(86)
class NewLog(Message):
    """The answer to GetLog: one operation. After one that `pauses`, the new primary asks for the rest."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    op_view: int = wire(TERM)
    payload: Payload = wire(PAYLOAD)
    pauses: bool = wire(BOOL)


@message(87)
class StartView(Message):
    """Primary to backup: a replica is normal in this view once it has the log up to this operation."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    op_view: int = wire(TERM)


@message(88)
class GetState(Message):
    """Backup to primary: send the operations after `op`."""

    view: int = wire(TERM)
    op: int = wire(SLOT)


@message(89)
class NewState(Message):
    """Primary to backup: an operation of an earlier view, and the commit number."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    op_view: int = wire(TERM)
    payload: Payload = wire(PAYLOAD)
    commit: int = wire(SLOT)
    round: int = wire(SLOT)


@message(90)
class NewStateOK(Message):
    """Backup to primary, for flow control: the backup has the log up to `op`, but is not normal in this view yet."""

    view: int = wire(TERM)
    op: int = wire(SLOT)
    round: int = wire(SLOT)


@message(91)
class Recovery(Message):
    """A restarted replica to all: which view is current? The nonce is its incarnation."""

    nonce: int = wire(NUMBER)


@message(92)
class RecoveryResponse(Message):
    """The answer to Recovery: the sender's view, and whether it serves as its primary."""

    view: int = wire(TERM)
    nonce: int = wire(NUMBER)
    primary: bool = wire(BOOL)
