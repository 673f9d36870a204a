"""Bugs in Raft: classic ones, each of which was once shipped."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant, of_leader

RAFT: Final[tuple[Mutant, ...]] = (
    of_leader(
        "raft-vote-before-saving",
        "a vote leaves before it is durable, and the voter forgets it in a crash",
        (
            "elect",
            "Vote(term=term, granted=granted, pre=message.pre))",
            "Vote(term=term, granted=granted, pre=message.pre), 0)",
        ),
        n=3,
        inside=True,
    ),
    of_leader(
        "raft-votes-again",
        "a restarted replica remembers its term and not its vote, and votes again in the same term",
        ("state", "return term, None if vote < 0 else vote", "return term, None"),
        n=3,
        inside=True,
    ),
    of_leader(
        "raft-vote-counted-twice",
        "a repeated vote counts again: links duplicate",
        ("elect", "        self._votes.add(voter)\n", "        self._votes.add(voter + 1000 * len(self._votes))\n"),
        quick=True,
    ),
    of_leader(
        "raft-vote-for-a-shorter-log",
        "a voter does not ask whether the candidate's log lacks something",
        ("elect", "(message.last_term, message.last_index) >= (log.last_term, log.last)", "True"),
        quick=True,
    ),
    of_leader(
        "raft-read-unconfirmed",
        "a leader that was deposed and does not know it still answers reads",
        ("leader.read_index", "confirmed = self.lead.confirmed()", "confirmed = self.lead.round"),
        ("leader.read_index", "            if self.state.quorum == 1:\n", "            if True:\n"),
        ("leader.protocol", "if self.lead.is_cut_off():", "if False:"),
        n=3,
    ),
    of_leader(
        "raft-read-before-its-term",
        "a new leader answers reads at the commit index it came with",
        ("leader.read_index", "if self._waiting and self.state.settled and", "if self._waiting and"),
        n=3,
    ),
    of_leader(
        "raft-read-joins-a-round",
        "a read shares a round of heartbeats that left before the read came, and its commit index",
        (
            "leader.read_index",
            "        confirmed = self.lead.confirmed()\n",
            "        confirmed = self.lead.confirmed()\n"
            "        if self._rounds:\n"
            "            self._rounds[-1].names.extend(self._waiting)\n"
            "            self._waiting = []\n",
        ),
        inside=True,
    ),
    of_leader(
        "raft-commit-goes-back",
        "an AppendEntries that was overtaken takes the commit index back",
        ("leader.member", "        self.commit = max(self.commit, index)\n", "        self.commit = index\n"),
    ),
    of_leader(
        "raft-commit-unproved",
        "a follower commits as far as the leader has, whatever stands there in its own log",
        ("follow", "state.commit_upto(min(message.commit, index))", "state.commit_upto(min(message.commit, log.last))"),
    ),
    of_leader(
        "raft-suffix-kept",
        "an entry that contradicts the leader's is kept, and acknowledged as if it were the leader's",
        ("follow", "if not log.holds(index, message.entry_term):", "if index > log.last:"),
        quick=True,
    ),
    of_leader(
        "raft-suffix-kept-on-disk",
        "a conflicting suffix is dropped from memory only, and is there again after a restart",
        ("leader.member", "drops = tuple(entry_key(each) for each in dropped if each != index)", "drops = ()"),
    ),
    of_leader(
        "raft-old-term-committed",
        "an entry of an earlier term is committed because a majority holds it (Figure 8)",
        ("lead", "if index > state.commit and state.log.term(index) == state.term:", "if index > state.commit:"),
        quick=True,
        inside=True,
    ),
    of_leader(
        "raft-append-before-saving",
        "AppendOK leaves before the entry is durable",
        (
            "follow",
            "        state.send((peer,), _answer(state, message, ok=True, index=index))",
            "        state.send((peer,), _answer(state, message, ok=True, index=index), 0)",
        ),
    ),
    of_leader(
        "raft-leader-counts-early",
        "the leader counts its own copy of an entry before its disk has it",
        ("leader.leadership", "[state.log.durable if p == state.me", "[state.log.last if p == state.me"),
        n=3,
    ),
    of_leader(
        "raft-durable-not-cut",
        "a replica that drops a suffix still counts those indices as on its disk when it leads",
        ("leader.entries", "        self.durable = min(self.durable, last)\n", ""),
        quick=True,
        inside=True,
    ),
    of_leader(
        "raft-progress-of-an-earlier-term",
        "a leader that is elected again goes on with what its followers acknowledged in an earlier term",
        ("leader.leadership", "peer: Progress(", "peer: self.progress.get(peer) or Progress("),
        inside=True,
    ),
    of_leader(
        "raft-no-stickiness",
        "a replica that misses its leader begins a term without PreVote, and others vote while their leader is alive",
        ("elect", "pre=not is_invited", "pre=False"),
        ("elect", "if message.term > state.term and not message.transfer and self._leader_is_alive():", "if False:"),
        quick=True,
        inside=True,
    ),
    of_leader(
        "raft-batch-twice",
        "a batch that was forwarded twice takes effect twice",
        (
            "leader.dedup",
            "        if self.knows(name):\n            self.refused",
            "        if False:\n            self.refused",
        ),
        (
            "leader.leadership",
            "if batch.name not in self._names and not self.state.dedup.knows(batch.name):",
            "if True:",
        ),
        quick=True,
    ),
    of_leader(
        "raft-never-sent-again",
        "a follower that missed an entry waits until it is noticed",
        ("follow", "        _refuse(state, peer, message)\n", "        pass\n"),
    ),
    of_leader(
        "raft-begin-unsaid",
        "old entries are deleted, and no record says that the log begins after them",
        ("leader.member", "return Save(puts=puts, drops", "return Save(puts=(), drops"),
        n=3,
    ),
    of_leader(
        "raft-begin-said-later",
        "old entries are deleted before the record that says that the log begins after them is on disk",
        (
            "leader.member",
            "        return Save(puts=puts, drops",
            "        puts, self._late = self._late, puts\n        return Save(puts=puts, drops",
        ),
        ("leader.member", "        self.commit = 0\n", "        self.commit = 0\n        self._late = ()\n"),
        n=3,
    ),
    of_leader(
        "raft-deletes-what-is-read",
        "entries are deleted as soon as they leave the memory, while the engine still gives them to consumers",
        (
            "leader.protocol",
            "GarbageCollect: lambda e: None,",
            "GarbageCollect: lambda e: state.effects.extend(filter(None, [self.erase(e.low_watermark, 1)])),",
        ),
        n=3,
    ),
    of_leader(
        "raft-looks-before-the-begin",
        "a replica looks for entries that it has deleted when a late message is about them",
        ("leader.entries", "return self.base <= index <= self.last and", "return index <= self.last and"),
        n=3,
    ),
)
