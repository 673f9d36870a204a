"""The precheck: the checks that a client's commands pass before they are queued, or read from the local state.

`Engine` passes in every `Submit`, and the reports of the backlog. A command that is rejected here was not proposed, so
it has certainly not been applied.

The *backlog* is the size of the writes that wait for the disk. At 100 % the store fails, so load is shed well before. A
*barrier* is a command that conflicts with every other. A *session* numbers a client's commands, so that a retry takes
effect once.
"""

from typing import Final

from epaxos.command import MAX_ENTRIES, Command, is_barrier, is_opening
from epaxos.engine.apply.applier import Applier
from epaxos.engine.apply.session_expiry import SessionExpiry
from epaxos.engine.apply.stale_reads import StaleReads
from epaxos.engine.batching.admission import Admission
from epaxos.engine.batching.memory.pressure import Demand, MemoryPressure
from epaxos.engine.epochs.configuration import NO_MEMBER
from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.output import Output
from epaxos.engine.reconfiguration import no_voter
from epaxos.engine.sessions.stamps import SessionId
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.engine.snapshot.snapshots import no_state
from epaxos.engine.submission import Backlog, Cleanup, StaleRead, Submit
from epaxos.errors import Rejected
from epaxos.packing import keys_read, unpack_commands

PEERS_WAIT_PERCENT: Final = 25
"""While the disk's backlog is at least this high, no messages of peers are read.

That lets the disk catch up, and slows the peers down before clients are refused.
"""
CLIENTS_WAIT_PERCENT: Final = 50
"""While the disk's backlog is at least this high, commands of clients are rejected as busy."""


def _passes_doubt(request: Submit) -> bool:
    """True for the submissions that a replica still takes while its state is disputed (`snapshot/disputes.py`).

    Those are commands that clean up after a client, and barriers, since a checkpoint may settle the dispute.
    """
    return is_barrier(request.run) or isinstance(request.waiter, Cleanup)


class Precheck:
    """Accepts or rejects each submission, by the role of this replica, its disk, its memory and its sessions."""

    def __init__(
        self,
        out: Output,
        epoch_log: EpochLog,
        admission: Admission,
        applier: Applier,
        checkpoints: Checkpoints,
        stale: StaleReads,
        expiry: SessionExpiry,
        memory: MemoryPressure,
    ) -> None:
        self._out = out
        self._epoch_log = epoch_log
        self._queue = admission.queue
        self._limits = admission.limits
        self._applier = applier
        self._checkpoints = checkpoints
        self._space = checkpoints.space
        admission.headroom.is_disk_full = lambda: self._space.refusal is not None
        self._stale = stale
        self._expiry = expiry
        self._memory = memory
        self.backlog_percent = 0
        """The size of the writes that wait for the disk, as in `Backlog`."""
        self.peers_wait = False
        """True while no messages of peers are to be read, so that the backlog shrinks."""

    def on_backlog(self, item: Backlog) -> None:
        """Record how far the disk is behind."""
        self.backlog_percent = item.percent
        self.peers_wait = self.backlog_percent >= PEERS_WAIT_PERCENT or item.crowds_memory

    def request(self, request: Submit) -> None:
        """Route a client's commands to the queue or to the stale reads, or reject them if neither can serve.

        A replica whose state is discarded executes nothing, so no reply would come. A learner cannot propose, but has a
        state to read.
        """
        if not self._checkpoints.has_state:
            request.waiter.fail(0, request.count, no_state())
        elif (doubt := self._checkpoints.disputes.doubt) and not _passes_doubt(request):
            request.waiter.fail(0, request.count, Rejected("no_quorum", doubt))
        elif isinstance(request, StaleRead):
            self._stale.on_stale_read(request)
        elif self._epoch_log.current.lane is None:
            request.waiter.fail(0, request.count, no_voter())
        else:
            self._submit(request)

    def _submit(self, submit: Submit) -> None:
        """Queue a submission, or reject it while the disk is behind or if the session that it opens is refused.

        While the disk is full, or any replica is at its memory limit, only commands that do not make the state grow are
        queued, such as reads and deletes: once a write is proposed, no replica can refuse it. Commands that the
        machine can undo are queued too, since their batch says that they must not make the state grow. Those, deletes
        and some reads are logged, so a disk that fills further refuses them as well, at the marks of `space.py`.

        Barriers and submissions without a client are always queued. A barrier may be the checkpoint or the change of
        members that frees space. A submission without a client cleans up what a client has left behind.
        """
        refusal = self._space.refusal or self._memory.refusal
        if self.backlog_percent >= CLIENTS_WAIT_PERCENT:
            detail = f"the disk is behind, with {self.backlog_percent} % of the backlog that it can take"
            submit.waiter.fail(0, submit.count, Rejected("busy", detail))
        elif is_opening(submit.run) and (refused := self._refuse_session(submit.run)):
            submit.waiter.fail(0, submit.count, refused)
        elif refusal is None or isinstance(submit.waiter, Cleanup):
            self._queue.submit(self._out.now.mono_us, submit)
        else:
            if self._space.is_full and keys_read(submit.run):
                refusal = self._space.refusal_of_reads
            self._queue.submit(self._out.now.mono_us, submit, writes=refusal, passes=self._affordable)

    def _affordable(self, packed: bytes) -> bytes:
        """Return a byte for each command: 1 if both the disk and the memory can afford it."""
        context = self._queue.context
        keys_max = 0 if context.must_log(packed) else context.unlogged_keys_max
        demands = (self._demand(command, keys_max) for command in unpack_commands(packed))
        return bytes(self._space.takes(demand) and self._memory.takes(demand) for demand in demands)

    def _demand(self, command: Command, keys_max: int) -> Demand:
        """Return the class of a command. The protocol answers reads of up to `keys_max` keys without the log."""
        demand = self._memory.demand(command)
        keys = MAX_ENTRIES if demand is Demand.SCAN else len(command)
        return Demand.NONE if demand in (Demand.READ, Demand.SCAN) and keys <= keys_max else demand

    def _refuse_session(self, packed: bytes) -> Rejected | None:
        """Return why a session may not be opened, or None.

        If the session table is full, an idle session is ended, so that a retry succeeds.

        A session's name contains the id of the member that issued the name, and a learner has no id yet. Say that two
        learners issue the same name, and both are promoted. Command 1 of one client would pass for a retry of the
        other's, and get its result.
        """
        if SessionId.of_key(unpack_commands(packed)[0][0].key).origin == NO_MEMBER:
            # The name has no member id, so any other learner may have given the same name.
            return Rejected("busy", "the session was named before this replica's promotion: open it again")
        if len(self._applier.sessions) < self._limits.sessions:
            return None
        self._expiry.evict(self._out.now.mono_us)
        return Rejected("busy", f"{len(self._applier.sessions)} sessions are open")
