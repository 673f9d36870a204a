"""Bugs in what every protocol runs on: the gate, the applied records, admission and replies."""

from typing import Final

from epaxos.testing.sim.faults import BLACKOUT, COMMITTED_VIEW, DAMAGE, FULL_DISK, MEMBERS, OLD_DISK, SMALL_LIMITS
from tests.mutants.by_seeds.base import Mutant

ENGINE: Final[tuple[Mutant, ...]] = (
    Mutant(
        name="half-a-component",
        story="the applied record of a component is cut in the middle, and the rest runs alone after a restart (S39)",
        edits=(
            (
                "epaxos.engine.apply.applier",
                "        sccs, self._unrecorded = self._unrecorded, []\n",
                "        sccs, self._unrecorded = self._unrecorded, []\n"
                "        sccs = [*sccs[:-1], sccs[-1][: (len(sccs[-1]) + 1) // 2]]\n",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="copies-in-the-log",
        story="the applied records leave out which commands had no effect, so consumers of the log read copies as well",
        edits=(
            (
                "epaxos.engine.apply.applied_log",
                "[VERSION, sccs, voids, *notes",
                "[VERSION, sccs, [], *notes",
            ),
        ),
    ),
    Mutant(
        name="a-version-that-snapshots-forget",
        story="a replica that starts from a snapshot runs the later commands under the first version",
        edits=(("epaxos.engine.apply.applier", "self._opaque.switch(self.sessions.machine_version)", "pass"),),
        n=3,
        load="versions",
        quick=True,
    ),
    Mutant(
        name="a-doubt-that-a-restart-forgets",
        story="a replica whose state and results are disputed serves again after a restart",
        edits=(("epaxos.engine.snapshot.disputes", "is_in_doubt=bool(self.doubt)", "is_in_doubt=False"),),
        n=3,
        load="disputes",
        quick=True,
    ),
    Mutant(
        name="a-doubt-by-snapshots-alone",
        story="replicas whose snapshots differ only in their bytes reject commands, although all results are equal",
        edits=(("epaxos.engine.snapshot.disputes", "self._contradicted.get(lane, 0) > agreed", "True"),),
        n=3,
        load="disputes",
        quick=True,
    ),
    Mutant(
        name="a-doubt-that-no-reset-ends",
        story="the replica that an operator trusts goes on rejecting commands after all others were reset",
        edits=(("epaxos.engine.snapshot.disputes", '            self.doubt = ""\n', "            pass\n"),),
        n=3,
        load="disputes",
        quick=True,
    ),
    Mutant(
        name="a-time-that-goes-back",
        story="a late renewal counts from its proposal, and not from the time of its key",
        edits=(("epaxos.kv.keyspace.store", "max(self.now_ms, self.times.get(key, 0))", "self.now_ms"),),
        pure=True,
        invariant="key_time",
        n=3,
        load="timed",
        quick=True,
    ),
    Mutant(
        name="no-time-and-no-expiry",
        story="before the clocks are known, a command finds a key that has expired",
        edits=(
            (
                "epaxos.engine.batching.admission",
                "not slice_.connection_id or stands_alone(slice_.packed)",
                "True",
            ),
        ),
        invariant="key_time",
        n=3,
        needs=(BLACKOUT,),
        load="timed",
    ),
    Mutant(
        name="a-switch-that-passes-the-leases",
        story="a leaseholder answers a read under the old version, after a peer has answered under the new one",
        edits=(("epaxos.engine.leases.leased_keys", " or is_switch(batch)", ""),),
        n=3,
        load="leased-versions",
    ),
    Mutant(
        name="offsets-that-count-copies",
        story="a consumer of a key also gets the retries of a session's command, under offsets of their own",
        edits=(
            (
                "epaxos.engine.apply.applied_log",
                "            if at not in self.voids:\n                yield self._entry(self.name",
                "            if True:\n                yield self._entry(self.name",
            ),
        ),
        n=3,
        load="log",
        quick=True,
    ),
    Mutant(
        name="a-history-that-begins-late",
        story="a plain log hands on one checkpoint less than the fetcher retains",
        edits=(("epaxos.engine.snapshot.history_offer", "else min(fitting,", "else min(fitting[1:],"),),
        n=3,
        changes=True,
        load="log",
        needs=(MEMBERS,),
    ),
    Mutant(
        name="offsets-from-a-kept-checkpoint",
        story="entries count from the last checkpoint that is in memory, and not from the one that their record names",
        edits=(("epaxos.engine.apply.applied_log", "max(self.checkpoint, ", "max("),),
        n=3,
        load="log",
    ),
    Mutant(
        name="truncated-a-checkpoint-early",
        story="a consumer at the oldest retained checkpoint is told that its entries are gone",
        edits=(("epaxos.engine.log.log_history", "if checkpoint < self.first", "if 0 < checkpoint <= self.first"),),
        n=3,
        load="log",
    ),
    Mutant(
        name="withdrawn-with-its-neighbours",
        story="a client that leaves takes the other commands of its pool with it, and their clients never hear",
        edits=(("epaxos.engine.batching.admission", "if None in numbers:", "if numbers:"),),
    ),
    Mutant(
        name="any-anchor-will-do",
        story="a source begins its answer to a Pull at an anchor, although the requester lacks earlier SCCs",
        edits=(("epaxos.engine.learner.serve", " and executed.includes(ids)", ""),),
        n=3,
        changes=True,
        needs=(MEMBERS, SMALL_LIMITS),
        quick=True,
    ),
    Mutant(
        name="applied-again",
        story="after a restart what was applied from the applied records is decided and applied a second time",
        edits=(("epaxos.engine.core", "self.executor.restore(ids)", "pass"),),
        quick=True,
    ),
    Mutant(
        name="a-database-that-is-ahead",
        story="the database of a state machine commits groups whose numbers a power cut gives to other commands",
        edits=(
            (
                "epaxos.engine.core",
                "self.applier.durable(gate.delivered)",
                "self.applier.durable(self.applier.cursor)",
            ),
        ),
        n=3,
        quick=True,
    ),
    Mutant(
        name="the-last-group-again",
        story="a restart applies the last group that the database of the state machine has once more",
        edits=(
            (
                "epaxos.engine.apply.applier",
                "        if self.sccs > self._committed:\n            self.execute(batch)\n",
                "        if self.sccs >= self._committed:\n            self.execute(batch)\n",
            ),
        ),
        n=3,
    ),
    Mutant(
        name="viewed-before-the-commit",
        story="a machine whose view shows only what is committed is frozen at the checkpoint, without a commit",
        edits=(("epaxos.engine.apply.applier", "and self._database.commits_before_view:", "and False:"),),
        n=3,
        inside=True,
        needs=(COMMITTED_VIEW,),
    ),
    Mutant(
        name="no-holdback",
        story="the SCCs after a checkpoint run before the database has committed, so the snapshot has them too",
        edits=(("epaxos.engine.runner", "if at < len(sccs) and applier.must_wait:", "if False:"),),
        n=3,
        needs=(COMMITTED_VIEW,),
    ),
    Mutant(
        name="forgotten-results",
        story="copies of a command that only the database of the state machine remembers get no result",
        edits=(("epaxos.engine.apply.applier", "            self._recall_results(in_snapshot)\n", ""),),
        n=3,
    ),
    Mutant(
        name="a-timeout-is-a-failure",
        story="a command that was proposed is reported as rejected when its deadline passes",
        edits=(
            (
                "epaxos.engine.batching.queue",
                'slice_.fail(Unknown("proposed, and no result before the deadline"))',
                'slice_.fail(Rejected("deadline"))',
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="behind-for-ever",
        story="a replica whose disk was behind never notices that it has caught up",
        edits=(
            (
                "epaxos.engine.precheck",
                "self.backlog_percent = item.percent",
                "self.backlog_percent = max(self.backlog_percent, item.percent)",
            ),
        ),
    ),
    Mutant(
        name="writes-on-a-full-disk",
        story="a replica whose disk is full takes what its clients write",
        edits=(("epaxos.engine.precheck", "self._space.refusal or self._memory.refusal", "self._memory.refusal"),),
        n=3,
        needs=(FULL_DISK,),
        quick=True,
    ),
    Mutant(
        name="full-for-ever",
        story="a replica whose disk was full never notices that there is room again",
        edits=(("epaxos.engine.space", "        self.refusal = None\n", ""),),
        quick=True,
    ),
    Mutant(
        name="compaction-stored-late",
        story="compacted records are deleted one step before the point of compaction is stored",
        edits=(
            (
                "epaxos.engine.compactor",
                "        self._out.save(applied)\n",
                '        self._out.save(getattr(self, "_late", {}))\n        self._late = applied\n',
            ),
        ),
        invariant="offered_records",
        n=3,
        quick=True,
    ),
    Mutant(
        name="new-to-the-others",
        story="a replica takes a command before all others have agreed to the cluster version that it came with",
        edits=(("epaxos.engine.batching.queue", " if newer else 0", " if False else 0"),),
        quick=True,
    ),
    Mutant(
        name="lazy-gate",
        story="the gate lets through what waits for a save of the same turn",
        edits=(("epaxos.engine.gate", "        if after <= self._durable:", "        if after <= self._durable + 1:"),),
        quick=True,
    ),
    Mutant(
        name="no-order-on-a-connection",
        story="a pipelined command does not wait until its conflicting predecessor is decided (S43)",
        edits=(
            (
                "epaxos.engine.batching.connection_order",
                "if conflicting(before.packed, packed)",
                "if False",
            ),
        ),
    ),
    Mutant(
        name="a-snapshot-of-the-future",
        story="a snapshot names commands as executed that run right after it",
        edits=(
            (
                "epaxos.engine.snapshot.checkpoints",
                ".without(id_ for scc in later for id_ in scc)",
                "",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="trusting-the-identity",
        story="records that are missing, older or torn are taken for those that the identity file belongs to",
        edits=(
            (
                "epaxos.storage.identity",
                "    if disk_history is None:\n",
                '    return ""\n    if disk_history is None:\n',
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="trusting-an-old-copy",
        story="a replica goes on although a peer has seen its disk further than it is",
        edits=(
            ("epaxos.node.peers.hello", "    if seen is None or disk_history.holds(seen, reached):", "    if True:"),
        ),
        needs=(OLD_DISK,),
        quick=True,
    ),
    Mutant(
        name="forgetting-the-log",
        story="a start takes over nothing that only the log of the disk has",
        edits=(("epaxos.storage.wal_format", "    while newest + 1 in found:\n", "    while newest < 0:\n"),),
        quick=True,
    ),
    Mutant(
        name="a-table-that-is-ahead",
        story="a commit of the table names groups that it does not have, as they were not durable yet",
        edits=(
            (
                "epaxos.storage.stages",
                "        self._taking.records[POSITION] = self.position.encode()\n",
                "        self._taking.records[POSITION] = self.position._replace(applied=self.newest).encode()\n",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="fresh-before-it-has-caught-up",
        story="the age of the state counts from a question whose point is not reached yet",
        edits=(
            (
                "epaxos.engine.freshness",
                "if not executor.reached(serve.order, _EVERYTHING):",
                "if False:",
            ),
        ),
        n=3,
    ),
    Mutant(
        name="pulled-twice",
        story="a pulled SCC is applied although it has executed",
        edits=(("epaxos.engine.runner", " if id_ not in position}", "}"),),
        n=3,
        changes=True,
    ),
    Mutant(
        name="no-preflight",
        story="a Stop is proposed although its next voters have no fit quorum",
        edits=(("epaxos.engine.reconfiguration", "not change.is_forced and", "False and"),),
        n=3,
        changes=True,
    ),
    Mutant(
        name="requeued-last",
        story="requeued commands follow those that still wait",
        edits=(
            (
                "epaxos.engine.batching.in_flight",
                "# its client still waits",
                "\n                    slice_.order += 1 << 32",
            ),
        ),
        n=3,
        changes=True,
    ),
    Mutant(
        name="no-checkpoint-for-a-repair",
        story="a repair waits for the next routine checkpoint, which an idle cluster never takes",
        edits=(("epaxos.engine.snapshot.repair", "        if self.pending[key] != NEVER:\n", "        if True:\n"),),
        invariant="repairs",
        n=3,
        needs=(DAMAGE,),
    ),
    Mutant(
        name="a-repair-deletes-entries",
        story="a plain log compacts a damaged record away, with the intact entries before it",
        edits=(
            (
                "epaxos.engine.snapshot.repair",
                "undeleted if checkpoints.retained.is_archive else {}",
                "{key: number for key, number in undeleted.items() if is_history(key)}",
            ),
        ),
        n=3,
        load="log",
        needs=(DAMAGE,),
    ),
    Mutant(
        name="repaired-while-needed",
        story="a repair ends while its record is still needed, so the next start reads the damaged record",
        edits=(("epaxos.engine.snapshot.repair", "if key in retained or not self._is_garbage(key):", "if False:"),),
        invariant="repairs",
        n=3,
        needs=(DAMAGE,),
    ),
)
