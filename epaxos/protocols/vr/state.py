"""The durable state of a VR replica: its view, its last normal view (`synced`), and its log.

A replica is *normal* in a view once its disk has the log with which that view began. A *state transfer* brings it that
log.

In the paper a state transfer begins by cutting the log back to the commit number. Say that A has committed operation 9
with B's copy, and B has not heard of the commit. B cuts 9 for a transfer, and A dies before it ends. The view change of
B and C then loses an acknowledged write. Here the transfer begins at the same place, but cuts nothing: an operation is
dropped only in the save that brings a different one, or once the whole new log is saved.
"""

from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.synced_log import History


class State(History):
    """The state of one VR replica."""

    TERM = "view"

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        super().__init__(config, rng, log)
        self.matched = 0
        """The index up to which the log is known to equal the log of this view."""
        self.goal: int | None = None
        """The end of the log with which this view began, if it is known."""

    @property
    def rank(self) -> tuple[int, ...]:
        return self.synced, self.log.last

    def start(self, executed: int) -> None:
        """Start, and set how far the log is known to match the view's.

        If the replica was normal in its view, its whole log matches. Any other replica is sure only of the operations
        that it has executed.
        """
        super().start(executed)
        self.matched = self.log.last if self.is_synced else executed

    def enter(self, term: int) -> None:
        """Move to a later view. Only the committed operations here are known to match the log of that view."""
        super().enter(term)
        self.matched = self.commit
        self.goal = None

    def aim(self, op: int, op_view: int) -> None:
        """Record the last operation of the log with which the view began.

        A log that has this operation needs no transfer: two logs with an operation of the same number and view are
        equal up to it.
        """
        self.goal = op
        if self.log.holds(op, op_view):
            self.matched = max(self.matched, op)
        self._become_normal()

    def take(self, op: int, entry: Entry) -> None:
        """Store an operation of the view's log, if it is the next one after `matched`.

        An operation of another view at that number is replaced. Otherwise this replica would acknowledge one batch and
        execute another.
        """
        if op == self.matched + 1:
            if not self.log.holds(op, entry.term):
                self.put(op, entry)
            self.matched = op
            self._become_normal()

    def _become_normal(self) -> None:
        """Once the log has reached `goal`, drop the entries after `matched`, and save this view as normal.

        A view change prefers the latest normal view, and then the longest log. Say that the view began with operations
        up to 9. If this replica became normal with operations up to 5 only, its log would win against a full log of an
        earlier view, and 6 to 9 would be lost. Or say that it kept its operations 10 to 12 of an earlier view. Its
        longer log would then win against a log in which this view has committed another operation 10.
        """
        if not self.is_synced and self.goal is not None and self.matched >= self.goal:
            self.cut(self.matched)
            self.save_synced()

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), self.matched, self.goal)
