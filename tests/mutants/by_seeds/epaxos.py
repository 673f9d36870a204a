"""Bugs in EPaxos: its rules, and the order of execution that follows its dependencies."""

from typing import Final

from epaxos.testing.sim.faults import PARTITION
from tests.mutants.by_seeds.base import Mutant

_EPAXOS: Final = "epaxos.protocols.epaxos."

EPAXOS: Final[tuple[Mutant, ...]] = (
    Mutant(
        name="answer-before-saving",
        story="PreAcceptOK leaves before its record is durable; the voter forgets (B9, S12)",
        edits=(
            (
                _EPAXOS + "acceptor",
                "        state.save(instance)\n"
                "        state.send((peer,), PreAcceptOK(id=instance.id, dep=instance.ack_dep))",
                "        state.save(instance)\n"
                "        state.send((peer,), PreAcceptOK(id=instance.id, dep=instance.ack_dep), 0)",
            ),
        ),
        n=3,
        quick=True,
    ),
    Mutant(
        name="send-before-logging",
        story="PreAccept leaves before its record or a limit is durable, and is forgotten in a crash (S38)",
        edits=(
            (
                _EPAXOS + "coordinator",
                "state.send(state.others if to_all else self._addressees(leading), message, leading.after)",
                "state.send(state.others if to_all else self._addressees(leading), message, 0)",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="resume-ballot-0",
        story="a restarted coordinator starts again at ballot 0, though it may have proposed there before (S18)",
        edits=(
            (
                _EPAXOS + "protocol",
                "        self.recovery.start(unfinished)\n",
                "        from epaxos.protocols.epaxos.instance import Leading\n"
                "        for i in (each for each in unfinished if each.batch is not None):\n"
                "            i.phase = Phase.PRE\n"
                "            i.leading = Leading(deadline_us=0, sent_us=0)\n"
                "            i.leading.acks[state.me] = i.ack_dep\n"
                "            self.coordinator._deadlines[i.batch.name] = 0\n",
            ),
        ),
        quick=True,
        n=3,
    ),
    Mutant(
        name="reuse-a-slot",
        story="after a restart the lane goes on after the last executed slot, not after the last one submitted",
        edits=(
            (
                _EPAXOS + "coordinator",
                "self.next_slot = self.state.kept + 1",
                "self.next_slot = self.state.executed.low[self.state.me] + 1",
            ),
            (
                _EPAXOS + "coordinator",
                "            if id_ not in state.live and id_ not in state.executed:\n                return id_",
                "            if id_ not in state.executed:\n"
                "                state.live.pop(id_, None)\n"
                "                self.open.pop(id_, None)\n"
                "                return id_",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="a-state-without-its-decisions",
        story="who fetches a state learns nothing of the group that executed last in it",
        edits=((_EPAXOS + "garbage", "in cbor2.loads(memory):", "in cbor2.loads(memory)[:0]:"),),
    ),
    Mutant(
        name="no-window",
        story="a coordinator submits while any number of its own commands is not executed (I19)",
        edits=((_EPAXOS + "coordinator", "max(0, self._room())", "1 << 20"),),
        quick=True,
    ),
    Mutant(
        name="forgotten-fast-commit",
        story="a fast commit is told before it is durable at its coordinator or its required acceptors (B9, S17)",
        edits=(
            (
                _EPAXOS + "coordinator",
                "withheld = not have_required_agreed(self.state, instance, leading)",
                "withheld = False",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="forgotten-promise",
        story="RecoverOK leaves before the promised ballot is durable, and the restarted replica votes below it",
        edits=(
            (_EPAXOS + "acceptor", "(instance, ballot)\n        state.save(instance)\n", "(instance, ballot)\n"),
            (_EPAXOS + "acceptor", " else answer)\n", " else answer, 0)\n"),
        ),
        where="walks",
        profile="relapse",
    ),
    Mutant(
        name="forgotten-vote",
        story="AcceptOK leaves before the vote is durable",
        edits=(
            (
                _EPAXOS + "accept_round",
                "        _vote(state, instance, message.ballot, payload, message.dep)\n"
                "        state.send(state.others, _vote_message(instance))",
                "        _vote(state, instance, message.ballot, payload, message.dep)\n"
                "        state.send(state.others, _vote_message(instance), 0)",
            ),
        ),
        n=3,
    ),
    Mutant(
        name="validated-before-saving",
        story="ValidateOK leaves before the registration is durable, and its sender forgets the command (I14)",
        edits=(
            (
                _EPAXOS + "recovery.validate",
                "state.send((peer,), validate(state, instance, message))",
                "state.send((peer,), validate(state, instance, message), 0)",
            ),
        ),
        inside=True,
        quick=True,
    ),
    Mutant(
        name="forgotten-before-saving",
        story="an instance leaves memory when it has executed, though the disk does not have its decision yet",
        edits=((_EPAXOS + "state", "            if instance.write_seq <= self.durable:\n", "            if True:\n"),),
    ),
    Mutant(
        name="own-vote-at-once",
        story="a replica counts its own vote before its disk knows of it (I14)",
        edits=(
            (
                _EPAXOS + "accept_round",
                "    write_seq = state.save(instance)\n",
                "    write_seq = state.save(instance)\n    _count(instance, ballot, instance.nop, dep, state.me)\n",
            ),
        ),
        n=3,
    ),
    Mutant(
        name="small-slow-quorum",
        story="the slow path is content with one vote less than a majority",
        edits=(("epaxos.quorums", "slow=n - f,", "slow=n - f - 1,"),),
        quick=True,
    ),
    Mutant(
        name="small-fast-quorum",
        story="the fast path is content with one agreeing reply less",
        edits=(("epaxos.quorums", "fast=n - e,", "fast=n - e - 1,"),),
    ),
    Mutant(
        name="fast-whatever-they-say",
        story="the fast path takes any fast quorum of replies for agreement",
        edits=(
            (
                _EPAXOS + "coordinator",
                "agree = sum(dep == instance.init_dep for dep in leading.acks.values())",
                "agree = acks",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="forgotten-conflicts",
        story="the conflict index is not rebuilt from the log after a restart",
        edits=(
            (
                _EPAXOS + "state",
                "                self.index.register(id_, instance.batch)",
                "                pass",
            ),
        ),
    ),
    Mutant(
        name="reads-leave-no-trace",
        story="reads are not registered, so a later write does not know of an earlier read",
        edits=(
            (
                "epaxos._ext.conflicts",
                "found, column, slot)",
                "found, column, slot if write else 0)",
            ),
            ("epaxos._ext.conflicts", "        if reads:\n", "        if False:\n"),
        ),
        pure=True,
    ),
    Mutant(
        name="order-of-the-walk",
        story="ids of a component run as the walk met them, which depends on where it began (B15, S22)",
        edits=(
            (
                "epaxos._ext.scc",
                "sccs.append(sorted(component))",
                "sccs.append(component)",
            ),
        ),
        pure=True,
    ),
    Mutant(
        name="long-cycles-are-cut",
        story="a walk does not pass on how far back it reached, so a cycle of three or more is not one component",
        edits=(
            (
                "epaxos._ext.scc",
                "        if self._path and node.low < self._path[-1].low:\n",
                "        if False:\n",
            ),
        ),
        pure=True,
    ),
    Mutant(
        name="gaps-do-not-matter",
        story="execution does not wait for ids under a dependency vector of which nothing is known (S19)",
        edits=(
            (
                "epaxos._ext.scc",
                "                return lane\n        return NOTHING",
                "                return NOTHING\n        return NOTHING",
            ),
        ),
        pure=True,
    ),
    Mutant(
        name="own-lane-unordered",
        story="the initial dependencies leave out the coordinator's own earlier instances (D2)",
        edits=(
            (
                _EPAXOS + "coordinator",
                "state.index.lead(id_, batch)",
                "state.index.preaccept(id_, batch, state.zero)",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="votes-are-not-evidence",
        story="a recoverer proposes without looking at the votes (R2 before R1)",
        edits=((_EPAXOS + "recovery.verdict", "    if voted:  # R1", "    if False:  # R1"),),
        quick=True,
    ),
    Mutant(
        name="never-asks",
        story="a replica that missed decisions waits until it is told (B14)",
        edits=(
            (_EPAXOS + "protocol", "            self.query.sweep(self._passed_over)\n", ""),
            (_EPAXOS + "protocol", "            self.trigger.gaps()\n", ""),
            (_EPAXOS + "protocol", "        self.query.catch_up(event.peer)\n", ""),
            (_EPAXOS + "protocol", "Blocked: EPaxos._on_blocked,", "Blocked: lambda self, e: None,"),
        ),
    ),
    Mutant(
        name="recomputed-answer",
        story="a retransmitted PreAccept overwrites the stored answer with what conflicts now (S27)",
        edits=(
            (
                _EPAXOS + "acceptor",
                "        state.send((peer,), PreAcceptOK(id=instance.id, dep=instance.ack_dep))\n    elif instance.bal",
                "        fresh = state.index.preaccept(instance.id, message.payload, message.init_dep)\n"
                "        instance.ack_dep = instance.dep = fresh\n"
                "        state.save(instance)\n"
                "        state.send((peer,), PreAcceptOK(id=instance.id, dep=fresh))\n    elif instance.bal",
            ),
        ),
    ),
    Mutant(
        name="no-validation",
        story="a recovery's candidate is proposed without asking what stands against it",
        edits=((_EPAXOS + "recovery.verdict", "    if not recovery.against:  # V1", "    if True:  # V1"),),
    ),
    Mutant(
        name="candidate-thrown-away",
        story="a recovery that finds no vote gives the command up, though it may have been decided fast (R3 left out)",
        edits=(
            (
                _EPAXOS + "recovery.verdict",
                "    if not agree or len(agree) < len(replies) - state.quorums.e:",
                "    if agree or not agree:",
            ),
        ),
    ),
    Mutant(
        name="fast-after-joining",
        story="a coordinator that has promised a higher ballot still commits on the fast path (I11, S9)",
        edits=(
            (
                _EPAXOS + "coordinator",
                "if instance.phase is not Phase.PRE or not leading.has_ballot0 or instance.bal:",
                "if instance.phase is not Phase.PRE:",
            ),
        ),
        n=3,
    ),
    Mutant(
        name="latest-only",
        story="a dependency is the latest conflicting id alone, not all up to it, and may become a Nop (S21)",
        edits=(
            (
                "epaxos._ext.tables.rows",
                "        self._rows[at] = max(self._rows[at], slot)\n",
                "        n = self._width // 2\n"
                "        for other in range(at - column % n, at - column % n + n):\n"
                "            self._rows[other] = 0\n"
                "        self._rows[at] = slot\n",
            ),
        ),
        pure=True,
    ),
    Mutant(
        name="one-ballot-a-record",
        story="the disk holds the ballot of the vote where the promised one belongs (B11)",
        edits=(
            (
                _EPAXOS + "instance",
                "return int(self.phase), self.bal, self.abal,",
                "return int(self.phase), self.abal, self.abal,",
            ),
        ),
        inside=True,
    ),
    Mutant(
        name="given-up-for-good",
        story="a command that became a Nop is not proposed again (S36)",
        edits=(
            (
                _EPAXOS + "coordinator",
                "            self.again.append((instance.batch, deadline_us))",
                "            pass",
            ),
        ),
    ),
    Mutant(
        name="fresh-by-a-minority",
        story="a replica takes its state for fresh when one answer less than a quorum names nothing that it lacks",
        edits=(
            (
                _EPAXOS + "highest_slots",
                "if len(answers) >= self.state.quorums.slow:",
                "if len(answers) >= self.state.quorums.slow - 1:",
            ),
        ),
        n=3,
        needs=(PARTITION,),
        quick=True,
    ),
)
