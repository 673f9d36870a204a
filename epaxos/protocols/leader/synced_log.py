"""The shared classes of VR and Zab, in which a new leader hands its whole log to the followers.

A replica is *synced* with a term once its disk has the log that the term's leader took over, and no other entries. Only
then do its acknowledgements count. Logs rank by that term first, so the best log of a majority has every committed
entry.

A log arrives entry by entry, and a crash may interrupt that. Entries keep the term that first proposed them, and a
replica drops only those that differ from the leader's. These were never committed, so a partial transfer loses nothing.
"""

import abc
from collections.abc import Sequence
from typing import ClassVar, Final, Self

from epaxos.errors import broken
from epaxos.ids import ReplicaId
from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.ballots import TERM_KEY, BallotLeadership, BallotMember, load_number
from epaxos.protocols.leader.entries import Log, entry_key
from epaxos.protocols.leader.member import Member
from epaxos.protocols.leader.view import LeaderView
from epaxos.protocols.view import Words
from epaxos.quorums import quorums

SYNCED_KEY: Final = b"h"


class History(BallotMember):
    """The state of a VR or Zab replica, whose log has no gaps. Its quorum is a majority."""

    log: Log

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        super().__init__(config, rng, log, Log, quorums(config.n).majority)
        self.synced = load_number(log, SYNCED_KEY)
        """The last term that this replica was synced with. It is saved under `SYNCED_KEY`."""
        self._report_us = 0
        """The earliest monotonic time at which an entry that arrives after a gap may cause another gap report."""

    @property
    def is_synced(self) -> bool:
        """True if this replica is synced with the present term."""
        return self.synced == self.term

    @property
    @abc.abstractmethod
    def rank(self) -> tuple[int, ...]:
        """The key by which logs are compared."""

    def may_report_gap(self) -> bool:
        """Return whether to tell the leader that an entry arrived after a gap: at most once in a heartbeat interval.

        Say that entries 6 to 50 overtake entry 5. If each of them caused a request for entry 5, late requests would
        make the leader send all 46 again and again. If only the first did, the leader would hear nothing while they
        cross a slow link, and resign.
        """
        if self.now.mono_us < self._report_us:
            return False
        self._report_us = self.now.mono_us + self.heartbeat_us()
        return True

    def cut(self, last: int) -> None:
        """Drop the entries after `last`. Raises InvariantBroken for a committed one."""
        if last < self.commit:
            raise broken(f"entry {last + 1} is committed, and would be dropped")
        if dropped := self.log.cut(last):
            self._save((), tuple(map(entry_key, dropped)))
            self.note("suffix_dropped", f"{len(dropped)} entries behind {last}")

    def save_synced(self) -> None:
        """Save that this replica has the log of this term's leader. Saves are ordered, so the log is on disk first.

        Say that C leads term 3 with entries up to 9, and B has those up to 5. If B saved "synced with 3" first and
        crashed, its short log would rank above A's, which has all nine from term 1. B could lead next, and A would drop
        the acknowledged writes 6 to 9.
        """
        self.synced = self.term
        self._save_term(SYNCED_KEY)

    def survivor(self, others: Sequence[Self], executed: int) -> Self:
        """Return the state with the best log, among those that have this replica's last executed entry.

        Any other log would not continue the state of this replica.
        """
        states = [each for each in (self, *others) if each.log.holds(executed, self.log.term(executed))]
        return max(states, key=lambda state: state.rank)

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), self.synced, self._report_us)


class HistoryLeadership(BallotLeadership):
    """A leader that counts the copies of synced followers only.

    Say that C leads term 3, and B has copied its entry 9, but is still synced with term 1 only. A is synced with term
    2, and has another entry 9. If B's copy counted, C would acknowledge the write. Once C has died, an election between
    A and B chooses A's log by its term, and the write is lost.
    """

    def __init__(self, state: History) -> None:
        super().__init__(state)
        self.synced: set[ReplicaId] = set()
        """The followers that have reported that they are synced with this term."""

    def begin(self) -> None:
        self.synced = set()
        super().begin()

    def _unsynced(self, peers: tuple[ReplicaId, ...]) -> tuple[ReplicaId, ...]:
        return tuple(peer for peer in peers if peer not in self.synced)

    def _acknowledged(self, peer: ReplicaId, index: int, round_: int, *, counts: bool) -> None:
        """Commit what the acknowledgement allows, and send more.

        An acknowledgement that does not count as a copy still makes room in the window.
        """
        self._on_reply(peer, round_).agrees(index, self.state.now.mono_us, counts=counts)
        self.advance()
        self._pump(peer)

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), sorted(self.synced))


class HistoryView(LeaderView):
    """Shows the term, and the term that the log is synced with."""

    SYNCED: ClassVar[str]
    """The protocol's word for the term that the log is synced with."""

    def stored_term(self, log: LogView) -> int:
        return load_number(log, TERM_KEY)

    def promises(self, state: Member, words: Words) -> str:
        assert isinstance(state, History)
        return f"{state.term} {self.SYNCED}={state.synced}"

    def stored_promises(self, log: LogView, words: Words) -> str:
        return f"{self.stored_term(log)} {self.SYNCED}={load_number(log, SYNCED_KEY)}"
