"""Raft's leader: its messages, and its rule for entries of old terms (Ongaro's dissertation, 3.5, 3.6.2).

One AppendEntries carries one entry, which is a batch. If a link loses a message, the follower refuses the next one, a
heartbeat at the latest, and says where to continue. The leader is then *searching* for the point where the logs agree:
it sends only heartbeats, until the follower agrees with the entry that they name. `leader/leadership.py` has the
pipeline.

AppendEntries does not wait for the leader's disk (`NOTHING`). The term was durable before the election, and the leader
counts its own copy only once that is durable.
"""

from epaxos.command import NOP
from epaxos.ids import ReplicaId
from epaxos.protocols.interface import NOTHING
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.leadership import Leadership, Progress
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.state import State


class Lead(Leadership):
    """The leader's role in Raft: it sends AppendEntries, and counts the acknowledgements."""

    state: State

    def _take_over(self) -> None:
        """Append a NOP in the new term. Its commit also commits the entries left from earlier terms (3.6.2)."""
        self._append(NOP)

    def _transmit(self, peers: tuple[ReplicaId, ...], prev: int, entry: Entry | None, round_: int) -> None:
        state = self.state
        message = AppendEntries(
            term=state.term,
            prev_index=prev,
            prev_term=state.log.term(prev),
            entry_term=0 if entry is None else entry.term,
            payload=None if entry is None else entry.payload,
            commit=state.commit,
            round=round_,
        )
        state.send(peers, message, NOTHING)

    # -- acknowledgements

    def on_append_ok(self, peer: ReplicaId, message: AppendOK) -> None:
        """Read a follower's acknowledgement or refusal of this term."""
        progress = self._on_reply(peer, message.round)
        if message.ok:
            progress.agrees(message.index, self.state.now.mono_us)
        else:
            self._refused(peer, progress, message)
        self.advance()
        self._pump(peer)

    def _refused(self, peer: ReplicaId, progress: Progress, message: AppendOK) -> None:
        """Move `progress.next` back to where the logs may agree.

        It moves by at least one entry, so that the search for that point ends.

        Say that entry 5 is lost, and the follower refuses 6 to 50 in turn. Only the first refusal starts a search, and
        after that only a refusal of the entry that the search names counts. Otherwise each refusal would start the
        transfer anew. The refusal of an entry that the follower has acknowledged since is late, and changes nothing
        either.
        """
        log = self.state.log
        if log.holds(message.hint, message.hint_term):
            # Both logs have the same term at `hint`, so they are equal up to there. The refusal waited for the
            # follower's disk, so it counts as an acknowledgement of those entries.
            progress.acknowledged(message.hint, self.state.now.mono_us)
        # The follower is known to have the log up to `held`, or else it gets a snapshot for the compacted part.
        held = max(progress.match, log.base)
        if message.index <= held or (progress.searching and message.index != progress.next - 1):
            return
        agreeing = min(log.agreeing(message.hint, message.hint_term), message.index - 1)
        progress.rewind(max(agreeing, held) + 1)
        self._send_commit((peer,), self.round)

    def _committable(self) -> int:
        """Count copies only for an entry of this term.

        An entry of an older term may be on a majority and still be replaced (Figure 3.7; Figure 8 of the paper). Say
        that A appends x as entry 9 in term 1, and C appends y there in term 2, and neither sends it. A leads term 3,
        and copies x to B. If A replied to x's client now and died, C would still win B's vote, since voters compare the
        last terms first, and would overwrite x. Once B also has an entry of term 3, it refuses C.
        """
        state = self.state
        index = super()._committable()
        if index > state.commit and state.log.term(index) == state.term:
            return index
        return state.commit
