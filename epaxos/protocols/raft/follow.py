"""Raft's follower: it appends the leader's entries, and drops conflicting ones (Ongaro's dissertation, 3.5, 5.3).

`protocol` calls `on_append` for the leader of the current term only. An acknowledged entry is always on disk.
"""

from epaxos.ids import ReplicaId
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.state import State


def on_append(state: State, peer: ReplicaId, message: AppendEntries) -> None:
    """Handle an entry or a heartbeat from the leader of this term.

    A new entry is taken only if the entry before it matches the leader's. So the acknowledgement covers the whole log
    up to the new entry. If this log has an entry of another term at that index, it is replaced. Otherwise this replica
    would acknowledge one batch and execute another. An entry of the same term stays, with all later entries. Say that
    entries 8 and 9 are acknowledged, and a late copy of 8 arrives. Cutting the log there would drop 9, which the leader
    has counted.

    The acknowledgement waits for the disk (`after=NEWEST`), also for a duplicate of an entry that is still being
    written. Say that the leader A counted B's copy and replied to its client, and a power cut took that copy. B and C
    could then elect a leader without the write.
    """
    log = state.log
    index = message.prev_index
    if not log.holds(index, message.prev_term):
        _refuse(state, peer, message)
        return
    if message.payload is not None:
        index += 1
        if not log.holds(index, message.entry_term):
            state.put(index, Entry(message.entry_term, message.payload))
    # Commit only as far as this message has shown the logs to be equal. Say that it matches entry 7 and reports the
    # commit index 9. Entries 8 and 9 here may be left from a deposed leader, and must not execute.
    state.commit_upto(min(message.commit, index))
    # Answer entries and heartbeats. The answer to a heartbeat shows the leader that it is still followed. A message
    # with no entry and round 0 only announces a commit, and needs no answer.
    if message.payload is not None or message.round:
        state.send((peer,), _answer(state, message, ok=True, index=index))


def refuse_term(state: State, peer: ReplicaId, message: AppendEntries) -> None:
    """Refuse a message of an old term. The refusal names the current term, and so deposes the sender."""
    state.send((peer,), _answer(state, message, ok=False, index=message.prev_index))


def _refuse(state: State, peer: ReplicaId, message: AppendEntries) -> None:
    """Refuse an entry whose predecessor is missing. The hint says how far the logs can agree at most (5.3).

    The hint saves the leader a round trip for each entry that differs. If the predecessor is compacted here, the
    message is a late copy. The hint is the last compacted entry then, which tells the leader nothing new.
    """
    hint = state.log.agreeing(message.prev_index, message.prev_term)
    hint_term = state.log.term(hint)
    state.send((peer,), _answer(state, message, ok=False, index=message.prev_index, hint=hint, hint_term=hint_term))


def _answer(
    state: State, message: AppendEntries, *, ok: bool, index: int, hint: int = 0, hint_term: int = 0
) -> AppendOK:
    return AppendOK(term=state.term, ok=ok, index=index, hint=hint, hint_term=hint_term, round=message.round)
