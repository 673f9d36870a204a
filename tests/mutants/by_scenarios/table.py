"""Bugs that a scenario file was written about, as sabotages: the file and the mutant that it must tell of.

Those of the registry die in the seeds or in the walks as well. The others change what only a scenario shows.
"""

from typing import Final

from tests.mutants.by_scenarios.classic import CLASSIC_KNOWN, CLASSIC_RARE
from tests.mutants.by_scenarios.damage import DAMAGE
from tests.mutants.by_scenarios.engine import ENGINE
from tests.mutants.by_scenarios.epoch import EPOCHS
from tests.mutants.by_scenarios.links import LINKS
from tests.mutants.by_scenarios.order import ORDER, ORDER_KNOWN
from tests.mutants.by_scenarios.scheduled import SCHEDULED, SCHEDULED_KNOWN
from tests.mutants.by_scenarios.syncs import SYNCS, SYNCS_KNOWN
from tests.mutants.by_seeds import MUTANTS, Mutant

_EPAXOS: Final = "epaxos.protocols.epaxos."
_LEADER: Final = "epaxos.protocols.leader."

_KNOWN: Final = (
    ("epaxos/one-of-a-pool-is-withdrawn", "withdrawn-with-its-neighbours"),
    ("epaxos/a-commit-before-the-view", "no-holdback"),
    ("epaxos/a-commit-before-the-view", "viewed-before-the-commit"),
    ("epaxos/s01-newest-vote", "own-record-first"),
    ("epaxos/s01-newest-vote", "oldest-vote"),
    ("epaxos/s01b-newest-vote-of-three", "joined-ballot-for-a-vote"),
    ("epaxos/s02-fast-commit-survives", "candidate-thrown-away"),
    ("epaxos/s03-mutual-recovery", "defers-for-ever"),
    ("epaxos/s04-mutual-recovery-of-seven", "defers-for-ever"),
    ("epaxos/s05-more-evidence-wins", "defers-for-ever"),
    ("epaxos/s06-not-more-than-the-threshold", "one-competitor-too-many"),
    ("epaxos/s06-not-more-than-the-threshold", "whose-coordinator-is-away"),
    ("epaxos/s07-stale-quorum", "defers-for-ever"),
    ("epaxos/s08-validate-registers", "validate-without-registering"),
    ("epaxos/s08b-registered-on-disk-first", "validated-before-saving"),
    ("epaxos/s09-joined-means-no-fast-path", "fast-after-joining"),
    ("epaxos/s11-the-competitor-yields", "any-competitor-wins"),
    ("epaxos/s12-forgotten-answer", "answer-before-saving"),
    ("epaxos/s12b-forgotten-vote", "forgotten-vote"),
    ("epaxos/s12b-forgotten-vote", "own-vote-at-once"),
    ("epaxos/s13-two-different-answers", "any-equal-answers"),
    ("epaxos/s14-evidence-stays", "validate-casts-a-vote"),
    ("epaxos/s15-no-sequence-numbers", "a-later-dependency-counts"),
    ("epaxos/s17-fast-commit-on-disk-first", "forgotten-fast-commit"),
    ("epaxos/s18-never-again-at-ballot-0", "resume-ballot-0"),
    ("epaxos/s19-never-seen-slot", "gaps-do-not-matter"),
    ("epaxos/s20-executed-is-not-forgotten", "forgotten-decisions"),
    ("epaxos/h27-executed-while-held", "forgotten-decisions"),
    ("epaxos/s21-no-order-through-a-nop", "latest-only"),
    ("epaxos/s22-one-order-from-every-start", "order-of-the-walk"),
    ("epaxos/s23-window-bounds-a-cycle", "no-window"),
    ("epaxos/s25-a-floor-is-not-a-record", "a-floor-marks-as-executed"),
    ("epaxos/s25-a-floor-is-not-a-record", "max-only-table"),
    ("epaxos/s26-reads-of-two-keys", "reads-leave-no-trace"),
    ("epaxos/s27-duplicate-preaccept", "recomputed-answer"),
    ("epaxos/s28-late-preaccept", "late-preaccept-votes"),
    ("epaxos/s36-false-suspicion", "given-up-for-good"),
    ("epaxos/s36b-a-nop-past-its-deadline", "resubmission-after-deadline"),
    ("epaxos/s37-duplicate-validate", "validate-overwrites-a-vote"),
    ("epaxos/s38-send-after-logging", "send-before-logging"),
    ("epaxos/s42-straggler-after-the-end", "straggler-after-close"),
    ("epaxos/s43-pipelining-across-a-nop", "no-order-on-a-connection"),
    ("epaxos/s44-lost-answers", "answers-once"),
    ("epaxos/s44f-a-full-disk", "writes-on-a-full-disk"),
    ("epaxos/s44f-a-full-disk", "full-for-ever"),
    ("epaxos/a-stale-read-tells-its-age", "fresh-by-a-minority"),
    ("raft/an-old-entry-is-not-counted", "raft-old-term-committed"),
    ("raft/a-read-at-a-deposed-leader", "raft-read-unconfirmed"),
    ("raft/a-returning-node-is-not-a-candidate", "raft-no-stickiness"),
    ("raft/the-term-of-the-base", "raft-begin-unsaid"),
    ("raft/the-term-of-the-base", "raft-begin-said-later"),
    ("raft/figure-7a-an-entry-is-missing", "raft-never-sent-again"),
    ("raft/figure-7c-an-entry-too-many", "raft-suffix-kept"),
)
"""(file, mutant of the registry)"""

_NEW: Final = (
    (
        "epaxos/ended-for-good",
        Mutant(
            name="gone-for-one-reader",
            story="a read that finds an ended key answers that it is gone, and leaves it there",
            edits=(
                (
                    "epaxos.kv.machine",
                    "self.unanswered.append(Unanswered(number, at, len(found)))",
                    "found += replies.NIL",
                ),
            ),
        ),
    ),
    (
        "epaxos/ended-before-the-write",
        Mutant(
            name="a-read-behind-its-write",
            story="a write does not wait for an earlier read of its connection that may be proposed again",
            edits=(
                (
                    "epaxos.engine.batching.connection_order",
                    "any(read_mask(before.packed))",
                    "False",
                ),
            ),
        ),
    ),
    (
        "epaxos/s03b-a-decided-competitor",
        Mutant(
            name="waits-for-what-is-decided",
            story="a recovery waits for a competitor although it was told that the competitor is decided (V2)",
            edits=(
                (_EPAXOS + "recovery.verdict", "    if any(recovery.against.values()):  # V2", "    if False:  # V2"),
            ),
        ),
    ),
    (
        "epaxos/s09b-refused-means-wait",
        Mutant(
            name="outbids-at-once",
            story="a coordinator that is refused takes a ballot of its own at its next tick",
            edits=((_EPAXOS + "recovery.trigger", "self.recoverer.outbid.get(id_, 0))", "0)"),),
        ),
    ),
    (
        "epaxos/s35-a-snapshot-is-whole",
        Mutant(
            name="a-head-before-its-parts",
            story="a snapshot counts as complete while parts of it are still to be written",
            edits=(
                (
                    "epaxos.engine.snapshot.snapshots",
                    "            if read_bytes >= size_bytes:\n",
                    "            if read_bytes >= size_bytes:\n"
                    "                self._records[MANIFESTS] = manifests_record("
                    "[*self.manifests, writing.manifest])\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/s35b-caught-up-meanwhile",
        Mutant(
            name="back-to-the-past",
            story="a replica takes the state that it has fetched, though it has executed as much by itself meanwhile",
            edits=(
                (
                    "epaxos.engine.snapshot.transfer",
                    "memory is None or is_overtaken or is_too_short",
                    "memory is None or is_too_short",
                ),
            ),
        ),
    ),
    (
        "epaxos/s35c-kept-when-on-the-disk",
        Mutant(
            name="kept-in-memory",
            story="a replica says that it keeps a snapshot before its disk has it",
            edits=(("epaxos.engine.snapshot.snapshots", " or batch_seq < self._last_batch_seq:", ":"),),
        ),
    ),
    (
        "epaxos/s35d-as-old-as-its-own",
        Mutant(
            name="its-own-state-again",
            story="a replica fetches a state that is as old as its own, and deletes its own when it gives up",
            edits=(("epaxos.engine.snapshot.transfer", " and checkpoints.can_use(manifest)", ""),),
        ),
    ),
    (
        "epaxos/forgotten-for-good",
        Mutant(
            name="remembering-what-is-deleted",
            story="a restarted replica takes note that it has forgotten less than its disk lacks",
            edits=((_EPAXOS + "garbage", "join(state.collected, low_watermark)", "low_watermark"),),
        ),
    ),
    (
        "epaxos/the-only-keeper-left",
        Mutant(
            name="a-majority-to-lend",
            story="a replica lends its snapshot only while it hears of a majority that keeps it",
            edits=(
                ("epaxos.engine.snapshot.checkpoints", "self.confirmation.confirm(manifests[0])", "pass"),
                ("epaxos.engine.snapshot.snapshots", "read_checks(log.get(CHECKS))", "read_checks(None)"),
            ),
        ),
    ),
    (
        "epaxos/s46-a-floor-in-every-answer",
        Mutant(
            name="a-floor-left-out",
            story="answers to PreAccept leave out what the index has forgotten (S46)",
            edits=(
                (_EPAXOS + "acceptor", "join(dep, state.low_watermark)", "dep"),
                (_EPAXOS + "coordinator", "join(state.low_watermark, unused)", "unused"),
            ),
        ),
    ),
    (
        "epaxos/s53-dropped-too-early",
        Mutant(
            name="forgetting-for-others",
            story="what one replica keeps in a snapshot is forgotten, though most still need it (D8)",
            edits=(
                (
                    "epaxos.engine.snapshot.retention",
                    "        common = self._confirmation.holders.common()\n",
                    "        common = max(self._confirmation.holders.numbers)\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/s54-one-checkpoint-stays",
        Mutant(
            name="a-checkpoint-forgets-itself",
            story="a checkpoint is at its own floor, so nothing stands in for what it replaces (S54)",
            edits=(
                (
                    "epaxos.engine.snapshot.checkpoints",
                    "low_watermark_of(recalled[1], self._low_watermark_in(epoch))",
                    "low_watermark_of(recalled[1] + 1 if isinstance(recalled[1], int) else tuple("
                    "id_.slot if lane == id_.lane else slot for lane, slot in enumerate(recalled[1])), "
                    "self._low_watermark_in(epoch))",
                ),
            ),
        ),
    ),
    (
        "epaxos/s55-a-floor-never-falls",
        Mutant(
            name="a-floor-that-falls",
            story="the floor of a checkpoint is what it depends on, and that of the one before is forgotten (S55)",
            edits=(
                (
                    "epaxos.engine.epochs.position",
                    "join(order, before) if isinstance(before, tuple) else order",
                    "order",
                ),
            ),
        ),
    ),
    (
        "epaxos/s58-a-snapshot-that-few-keep",
        Mutant(
            name="a-snapshot-that-few-keep",
            story="a replica fetches a snapshot that no majority keeps, and loses votes before decisions are safe",
            edits=(
                (
                    "epaxos.engine.snapshot.send",
                    "else checkpoints.confirmation.confirmed()",
                    "else checkpoints.snapshots.manifest",
                ),
            ),
        ),
    ),
    (
        "epaxos/s59-a-nop-after-a-fast-decision",
        Mutant(
            name="a-holder-votes",
            story="a replica votes on an instance that it has garbage-collected (S59)",
            edits=(
                (
                    _EPAXOS + "accept_round",
                    "    if instance.phase is Phase.COM:\n        if message",
                    "    if instance.phase is Phase.COM and instance.id.slot > state.collected[instance.id.lane]:\n"
                    "        if message",
                ),
            ),
        ),
    ),
    (
        "epaxos/s36c-a-gap-is-as-old-as-it-was-seen",
        Mutant(
            name="a-gap-as-old-as-the-clock",
            story="what a replica sees missing at its first tick counts as missing since its clock began",
            edits=((_EPAXOS + "recovery.trigger", "self._stuck[lane] or (-1, now_us)", "self._stuck[lane] or (0, 0)"),),
        ),
    ),
    (
        "epaxos/s44b-a-link-that-comes-up-late",
        Mutant(
            name="answered-in-vain",
            story="what a peer answered before it had a link to answer on waits for a timeout",
            edits=((_EPAXOS + "protocol", "        if message.fresh:\n", "        if False:\n"),),
        ),
    ),
    (
        "epaxos/s44c-who-returns-is-told-first",
        Mutant(
            name="leads-as-if-never-away",
            story="a replica that returns leads commands before it can know how far behind it is",
            edits=((_EPAXOS + "query", "self._unsure = bool(self.state.others)", "self._unsure = False"),),
        ),
    ),
    (
        "epaxos/s44d-who-returns-with-an-empty-disk",
        Mutant(
            name="an-empty-disk-was-never-away",
            story="a replica that returns with nothing on its disk leads commands as if it started for the first time",
            edits=((_EPAXOS + "protocol", "if event.incarnation > 1:", "if any(state.highest):"),),
        ),
    ),
    (
        "epaxos/s44d-who-returns-with-an-empty-disk",
        Mutant(
            name="silent-about-its-own-lane",
            story="the first question on a link tells how far every lane goes but that of its sender",
            edits=((_EPAXOS + "query", "(*self.state.others, self.state.me)", "self.state.others"),),
        ),
    ),
    (
        "epaxos/s44e-a-disk-that-falls-behind",
        Mutant(
            name="clients-of-a-slow-disk",
            story="a replica takes commands of clients however much waits for its disk",
            edits=(("epaxos.engine.precheck", "if self.backlog_percent >= CLIENTS_WAIT_PERCENT:", "if False:"),),
        ),
    ),
    (
        "epaxos/s44e-a-disk-that-falls-behind",
        Mutant(
            name="peers-of-a-slow-disk",
            story="a replica reads messages of peers however much waits for its disk",
            edits=(("epaxos.engine.precheck", "self.backlog_percent >= PEERS_WAIT_PERCENT", "False"),),
        ),
    ),
    (
        "epaxos/s07b-a-wait-ends-by-itself",
        Mutant(
            name="waits-for-ever",
            story="a wait for competitors goes on although those whom it counts on may be gone (W5)",
            edits=((_EPAXOS + "recovery.retransmission", "stale.append(instance)", "pass"),),
        ),
    ),
    (
        "epaxos/s19b-slot-taken-by-a-recovery",
        Mutant(
            name="a-slot-that-is-spent",
            story="a coordinator uses a slot of its lane that others have recovered as a gap",
            edits=(
                (
                    _EPAXOS + "coordinator",
                    "            if id_ not in state.live and id_ not in state.executed:\n                return id_",
                    "            return id_",
                ),
            ),
        ),
    ),
    (
        "epaxos/s24-answer-after-execution",
        Mutant(
            name="answered-at-commit",
            story="writes that return nothing are answered when they are committed, not when they have run (S24)",
            edits=(
                (
                    "epaxos.engine.runner",
                    "                self._measure(self._out.turn.commits, proposed)\n",
                    "                self._measure(self._out.turn.commits, proposed)\n"
                    "                from epaxos.kv.keyspace.codes import SET_GET, Op\n"
                    "                from epaxos.packing import unpack_commands\n"
                    "                entries = [e for command in unpack_commands(payload.packed) for e in command]\n"
                    "                if all(e.op in (Op.SET, Op.MSET) and not e.flags & SET_GET for e in entries):\n"
                    "                    for slice_ in proposed.slices:\n"
                    "                        waiter, slice_.waiter = slice_.waiter, None\n"
                    "                        if waiter is not None:\n"
                    "                            for number in slice_.numbers:\n"
                    "                                waiter.reply(number, 1, b'+OK\\r\\n')\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/s25c-a-retry-sends-no-copy",
        Mutant(
            name="a-copy-behind-its-copy",
            story="a retry is proposed while this replica's earlier copy is in flight",
            edits=(("epaxos.engine.batching.retries", "if stamp[:2] in proposed.stamped:", "if False:"),),
        ),
    ),
    (
        "epaxos/s25b-a-session-in-order",
        Mutant(
            name="in-any-order",
            story="a FIFO session applies a number that comes in front of an earlier one",
            edits=(("epaxos.engine.sessions.session_table", "if fifo and number !=", "if False and number !="),),
        ),
    ),
    *(
        (
            name,
            Mutant(
                name="commit-of-another-ballot",
                story="the owner of a ballot ignores a decision that was made at another one",
                edits=(
                    (
                        _EPAXOS + "acceptor",
                        "    if payload is None:\n        return None\n",
                        "    if payload is None or instance.recovery is not None:\n        return None\n",
                    ),
                ),
            ),
        )
        for name in ("epaxos/s10b-late-commit-of-the-coordinator", "epaxos/s29-stale-ballots")
    ),
    (
        "epaxos/s29-stale-ballots",
        Mutant(
            name="votes-of-any-ballot",
            story="a vote of an earlier ballot counts for the present one (S29)",
            edits=(
                (
                    _EPAXOS + "accept_round",
                    "    _count(instance, message.ballot, message.nop, message.dep, peer)\n",
                    "    _count(instance, max(message.ballot, instance.abal), message.nop, message.dep, peer)\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/s29b-a-nop-vote-holds-no-payload",
        Mutant(
            name="every-voter-holds-it",
            story="a vote for a Nop is taken for a sign that its sender holds the command",
            edits=(
                (
                    _EPAXOS + "accept_round",
                    "instance.leading is not None and not message.nop",
                    "instance.leading is not None",
                ),
            ),
        ),
    ),
    (
        "epaxos/s30-restart-of-a-recoverer",
        Mutant(
            name="stale-answers-count",
            story="answers to an earlier ballot of one's own are counted for the present one (S29)",
            edits=(
                (
                    _EPAXOS + "recovery.recoverer",
                    "instance.recovery is not None and instance.recovery.ballot == message.ballot:\n"
                    "            if message.payload",
                    "instance.recovery is not None:\n            if message.payload",
                ),
            ),
        ),
    ),
    (
        "epaxos/s30-restart-of-a-recoverer",
        Mutant(
            name="ballot-used-twice",
            story="a recovery that starts over uses its ballot again (S30)",
            edits=((_EPAXOS + "recovery.recoverer", "next_ballot(above, ", "next_ballot(max(above - 1, 0), "),),
        ),
    ),
    (
        "epaxos/deleted-when-it-is-said",
        Mutant(
            name="deleted-before-it-is-said",
            story="records are deleted, and after a restart the log still offers them to its consumers",
            edits=(("epaxos.engine.apply.applied_log", "{**cut_record(self.gone)} if self.is_cut else {}", "{}"),),
        ),
    ),
    (
        "epaxos/s45-nop-is-not-forgotten",
        Mutant(
            name="forgotten-nop",
            story="an id that is known to be a Nop is left out of later answers (D3)",
            edits=(
                (
                    _EPAXOS + "state",
                    "        self.decided.add(instance.id.lane, instance.id.slot)\n",
                    "        if instance.nop:\n"
                    "            self.index = type(self.index)(self.n)\n"
                    "            for i in self.live.values():\n"
                    "                if i.init_dep is not None and i.batch and not (i.nop and i.phase is Phase.COM):\n"
                    "                    self.index.register(i.id, i.batch)\n"
                    "        self.decided.add(instance.id.lane, instance.id.slot)\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/s10-late-answer-of-the-coordinator",
        Mutant(
            name="no-w4",
            story="late answers are thrown away",
            edits=(
                (
                    _EPAXOS + "recovery.verdict",
                    "    return _from_late_answers(state, id_, recovery)",
                    "    return None",
                ),
            ),
        ),
    ),
    (
        "epaxos/s31-reordering-in-a-lane",
        Mutant(
            name="no-lane-rule",
            story="an answer names later ids of the lane of what it answers",
            edits=(("epaxos._ext.conflicts", "self._found_deps(own_lane)", "self._found_deps(NO_LANE)"),),
            pure=True,
        ),
    ),
    (
        "epaxos/s39-groups-are-whole",
        Mutant(
            name="one-of-a-component",
            story="the apply mark of a component ends after its first member",
            edits=(
                (
                    "epaxos.engine.apply.applier",
                    "        sccs, self._unrecorded = self._unrecorded, []\n",
                    "        sccs, self._unrecorded = [each[:1] for each in self._unrecorded], []\n",
                ),
            ),
        ),
    ),
    (
        "epaxos/h31-a-slow-disk",
        Mutant(
            name="one-stall-is-slow",
            story="one slow sync counts as a slow disk (L8)",
            edits=(("epaxos.protocols.save_times", "min(took_us, self._last_us)", "took_us"),),
        ),
    ),
    (
        "raft/a-transfer-waits-for-the-log",
        Mutant(
            name="raft-transfer-to-one-far-behind",
            story="a leader stops taking proposals for one who lacks any number of entries",
            edits=((_LEADER + "leadership", "(preferred, self._ends[0])", "(preferred, 0)"),),
            protocol="raft",
        ),
    ),
    (
        "raft/a-congested-link-delays-no-heartbeat",
        Mutant(
            name="raft-heartbeats-by-the-slowest-link",
            story="one congested link slows all heartbeats, and the other followers elect a new leader",
            edits=((_LEADER + "member", "min(filter(None, least_us), default=0)", "*self.rtt_us"),),
            protocol="raft",
        ),
    ),
    (
        "raft/a-transfer-is-given-up",
        Mutant(
            name="raft-transfer-for-ever",
            story="a leader that has begun to hand over takes no proposals until the other leads, if ever",
            edits=((_LEADER + "leadership", "            if now_us >= self._until_us:\n", "            if False:\n"),),
            protocol="raft",
        ),
    ),
    (
        "raft/a-former-leader-still-sends",
        Mutant(
            name="raft-bytes-of-a-former-leader",
            story="a leader that has resigned keeps a follower from voting for as long as it sends it a snapshot",
            edits=((_LEADER + "election", "if peer == self.state.leader:", "if False:"),),
            protocol="raft",
        ),
    ),
)

_REGISTRY: Final = {mutant.name: mutant for mutant in MUTANTS}
TOLD: Final[tuple[tuple[str, Mutant], ...]] = (
    *((name, _REGISTRY[mutant]) for name, mutant in (*_KNOWN, *CLASSIC_KNOWN, *SCHEDULED_KNOWN, *ORDER_KNOWN)),
    *((name, _REGISTRY[mutant]) for name, mutant in SYNCS_KNOWN),
    *CLASSIC_RARE,
    *_NEW,
    *DAMAGE,
    *ENGINE,
    *EPOCHS,
    *LINKS,
    *ORDER,
    *SCHEDULED,
    *SYNCS,
)
