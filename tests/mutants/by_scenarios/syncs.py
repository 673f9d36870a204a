"""Bugs in the rules of reserved slots and witnesses, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_RING: Final = "(lane, (lane + 1) % n) if n == 3 and not oq else"

_BUGS: Final = {
    "s60-a-witnessed-decision": [
        (
            "withheld-though-witnessed",
            "every fast decision waits for its record (F2)",
            ("coordinator", "withheld = not have_required_agreed(self.state, instance, leading)", "withheld = True"),
        ),
    ],
    "s61-a-late-witness": [
        (
            "revealed-by-any-answer",
            "any further answer reveals a withheld decision (F2)",
            ("coordinator", "is_withheld and have_required_agreed(state, instance, leading):", "is_withheld:"),
        ),
        (
            "deaf-to-late-witnesses",
            "a withheld decision waits for its record although all witnesses have agreed since (F2)",
            (
                "coordinator",
                "is_withheld and have_required_agreed(state, instance, leading):",
                "is_withheld and False:",
            ),
        ),
    ],
    "s62-a-late-coordinator-that-forgot": [
        (
            "w4-without-witnesses",
            "a late answer of the coordinator gives NOP, whatever the witnesses have answered (F3)",
            (
                "recovery.verdict",
                "is_never_fast(state, id_, recovery.replies)",
                "id_.lane in recovery.replies.keys() - recovery.quorum",
            ),
        ),
    ],
    "s63-the-ring-of-witnesses": [
        (
            "one-witness-for-two",
            "two coordinators have the same witness, and neither is that of the other (F1)",
            ("required_acceptors", "(lane + 1) % n", "2 * (lane < 2)"),
        ),
    ],
    "s64-all-witness-an-outsider": [
        (
            "an-outsider-in-the-ring",
            "the next lane is enough of a witness for an outsider (F1)",
            ("required_acceptors", "n == 3 and not oq", "n == 3"),
        ),
    ],
    "s65-all-witness-among-five": [
        (
            "a-ring-of-five",
            "the witnesses among five replicas are the next two lanes (F1)",
            ("required_acceptors", _RING, "tuple((lane + i) % n for i in range(n // 2 + 1)) if not oq else"),
        ),
    ],
    "s66-waiting-without-the-coordinator": [
        (
            "waiting-counts-the-coordinator",
            "the k of a Waiting includes the coordinator (F4)",
            ("recovery.recoverer", "recovery.k - (instance.id.lane in recovery.quorum)", "recovery.k"),
        ),
    ],
    "s68-a-preaccept-before-its-sync": [
        (
            "sent-before-the-limit",
            "a PreAccept does not wait for the limit that covers its slot (E1)",
            ("reservation", "self.covered[0][1] if is_early", "0 if is_early"),
        ),
        (
            "never-early",
            "a PreAccept waits for its record although its slot is reserved (E1)",
            ("reservation", "self.covered[0][1] if is_early else NEWEST", "NEWEST"),
        ),
        (
            "early-among-distant-peers",
            "replicas reserve slots although they know of neither near nor distant peers (E1)",
            ("reservation", "return is_near and ", "return "),
        ),
    ],
    "s69-a-lost-submission": [
        (
            "reserved-and-not-in-answers",
            "a restarted replica's answers leave out the commands that it has lost (E3)",
            ("acceptor", "state.reserved)", "state.zero)"),
        ),
    ],
    "s70-reserved-slots-are-used-up": [
        (
            "unused-slots-are-not-named",
            "no initDep names the reserved slots of a restarted peer, which then agrees with none (E4)",
            ("state", "elif instance.batch is None and instance.id.lane != self.me:", "elif False:"),
        ),
    ],
    "s71-early-beside-a-hung-disk": [
        (
            "widened-behind-the-disk",
            "the further copies of a thrifty PreAccept wait for the disk, although the first has left (E1)",
            ("coordinator", "self._preaccept(instance), leading.after)", "self._preaccept(instance))"),
        ),
        (
            "early-with-a-hung-disk",
            "a coordinator whose disk hangs sends instances that it cannot finish (E1)",
            ("reservation", " and not state.disk.is_slow(NEVER, state.now.mono_us)", ""),
        ),
        (
            "the-witness-is-skipped",
            "a thrifty PreAccept goes to the nearest peer, and the decision needs a sync (F2)",
            ("thrifty", "PREFERENCE_US * (p in preferred)", "0"),
        ),
    ],
    "s72-a-witness-that-was-late": [
        (
            "a-late-witness-is-never-asked",
            "after one stall of the witness, every lone write pays a second sync (F2)",
            ("thrifty", ", *laggards.intersection(preferred)", ""),
        ),
        (
            "a-laggard-for-ever",
            "a punctual answer does not end the suspicion of a witness (F2)",
            ("thrifty", "self._laggards -= {peer}", "pass"),
        ),
    ],
    "s73-a-nop-above-a-free-slot": [
        (
            "a-nop-above-a-free-slot",
            "an initDep names a NOP, and so covers a lower slot that its owner can use again (E4)",
            ("coordinator", "tuple(map(min, state.unused, state.decided.low))", "state.unused"),
        ),
        (
            "a-read-hears-of-a-free-slot",
            "the answer to a read names a slot of its sender that no disk has (E5)",
            ("reads", "if dep[state.me] > state.kept:", "if False:"),
        ),
    ],
    "s74-decided-without-the-own-disk": [
        (
            "no-slow-path-without-the-own-disk",
            "the answers of a majority of peers wait for the coordinator's own (E6)",
            ("coordinator", "if acks >= quorums.slow and state.spares_own_disk:", "if False:"),
        ),
    ],
    "s76-a-stall-schedules-every-batch": [
        (
            "scheduled-before-the-limit",
            "a scheduled PreAccept leaves in a slot that a crash would free (E1)",
            ("coordinator", " and leading.after <= state.durable", ""),
        ),
        (
            "a-stall-takes-every-slot",
            "each command takes a slot while the disk stalls, so the reserved slots do not last (E6)",
            ("coordinator", "            self._pace()\n", "            pass\n"),
        ),
        (
            "a-short-sync-is-a-stall",
            "a replica avoids its own disk as soon as a sync runs (E6)",
            ("hot_keys.contention", "state.disk.stalls(state.now.mono_us) and", "state.disk.timed > 0 and"),
        ),
        (
            "a-stall-is-contention",
            "the batches that a stall has scheduled end the epoch, for a fixed quorum that no key needs (E6)",
            ("hot_keys.contention", " and (state.fixed_quorum or message.oq >> message.id.lane & 1)", ""),
        ),
    ],
    "s77-a-commit-beside-a-stall": [
        (
            "a-withheld-commit-leaves",
            "a distant coordinator announces a fast decision that a crash can erase (F2)",
            ("coordinator", " and not leading.is_withheld and state.", " and state."),
        ),
        (
            "a-commit-behind-the-stall",
            "the peers wait out a stall for a decision whose client has its reply (E6)",
            ("coordinator", "if state.spares_own_disk:  # the first Commit", "if False:  # the first Commit"),
        ),
        (
            "never-silent-beside-a-hung-disk",
            "a coordinator that cannot reveal a decision goes on sending, so its peers put off the recovery (E6, L10)",
            ("reservation", "and self._withholds_decision()", "and False"),
        ),
    ],
    "s79-a-broken-link-during-a-stall": [
        (
            "early-after-a-broken-link",
            "a stalled coordinator sends batches that may be lost, and that it can neither repeat nor recover (E6)",
            ("reservation", "self.unlinked_seq <= state.durable and ", ""),
        ),
        (
            "a-lost-batch-awaits-its-timer",
            "a stalled coordinator leaves a unanimous batch, which its broken link has lost, to a late timer (E6)",
            (
                "protocol",
                "if not (self.state.spares_own_disk and self.state.disk.stalls(self.state.now.mono_us)):",
                "if True:",
            ),
        ),
    ],
    "s80-a-second-crash-leaves-promises": [
        (
            "promised-slots-are-no-orphans",
            "the reserved slots of a replica that has died during their recovery stay open for many seconds (E2)",
            ("recovery.trigger", "(instance.batch is not None or instance.bal)", "instance.batch is not None"),
        ),
    ],
    "s81-one-broken-link-of-four": [
        (
            "held-after-any-broken-link",
            "one broken link makes a stalled coordinator wait for its disk, though its other peers can decide (E6)",
            ("reservation", "if len(state.others_than(state.peers.suspected)) < state.quorums.slow:", "if True:"),
        ),
    ],
    "s78-a-return-defers-its-answers": [
        (
            "answers-at-its-return",
            "a restarted replica's answers make other sites wait for the recovery of its reserved slots (E7)",
            ("deferral", "= reserved_slots > self.state.limits.reserved_slots", "= False"),
        ),
        (
            "proposes-at-its-return",
            "a restarted replica's own writes make its peers' wait for the recovery of its reserved slots (E7)",
            ("protocol", " or self.deferral.is_recovering)", ")"),
        ),
        (
            "deferred-and-dropped",
            "a deferred PreAccept is never answered (E7)",
            ("deferral", "acceptor.on_preaccept(state, id_.lane, message)", "pass"),
        ),
    ],
}
"""File -> (name, story, (module, right text, wrong text))."""

SYNCS_KNOWN: Final = (
    ("epaxos/s60-a-witnessed-decision", "r2-without-witnesses"),
    ("epaxos/s63-the-ring-of-witnesses", "any-replica-is-a-witness"),
    ("epaxos/s68-a-preaccept-before-its-sync", "own-answer-before-its-sync"),
    ("epaxos/s70-reserved-slots-are-used-up", "a-limit-is-ignored"),
    ("epaxos/s70-reserved-slots-are-used-up", "reserved-and-not-in-initdep"),
    ("epaxos/s74-decided-without-the-own-disk", "a-proposal-counts-an-unsynced-answer"),
    ("epaxos/s74-decided-without-the-own-disk", "fast-without-the-own-record"),
    ("epaxos/s75-a-proposal-is-not-a-vote", "a-proposal-is-a-vote"),
)
"""(file, mutant of the registry)"""

SYNCS: Final = tuple(
    (f"epaxos/{file}", Mutant(name=name, story=story, edits=((f"epaxos.protocols.epaxos.{module}", right, wrong),)))
    for file, bugs in _BUGS.items()
    for name, story, (module, right, wrong) in bugs
)
