"""Bugs in snapshots, their transfer, memory limits, clocks and reads, each with the scenario file that detects it."""

from typing import Final

from tests.mutants.by_seeds import Mutant

_ROWS: Final = (
    (
        "a-commit-before-the-view",
        "read-past-the-holdback",
        "a read is served although a write before it waits for the commit of the database",
        ("epaxos.protocols.execution.holdback", "return not self.held and self._inner", "return self._inner"),
    ),
    (
        "no-proposal-without-a-quorum",
        "proposed-while-cut-off",
        "a replica without a quorum proposes every retry of a client, and all of them take effect later",
        ("epaxos.engine.batching.admission", "bool(queue.slices) and queue.context.is_cut_off()", "False"),
    ),
    (
        "no-proposal-without-a-quorum",
        "held-beyond-the-cut",
        "writes that have waited for a quorum stay in the queue when it is back",
        ("epaxos.engine.core", "self.admission.is_held and not queue.context.is_cut_off()", "False"),
    ),
    (
        "one-of-a-pool-is-withdrawn",
        "withdrawn-and-proposed",
        "a command that was withdrawn from its pool is proposed with the others",
        ("epaxos.engine.batching.admission", "elif not all(stays):", "elif False:"),
    ),
    (
        "orphans-behind-catch-up",
        "orphans-wait-for-catch-up",
        "catch-up keeps back the ids after one that no peer can supply, so they are recovered one after another",
        ("epaxos.protocols.epaxos.catchup", "instance.batch is None or self._flows(lane)", "True"),
    ),
    (
        "orphans-of-a-frozen-replica",
        "asked-in-vain",
        "each new attempt to catch up forgets how often a needed id was asked for, so it is not recovered",
        ("epaxos.protocols.epaxos.query", "asked | kept", "asked"),
    ),
    (
        "a-lost-announcement",
        "announced-once",
        "a lost announcement of a snapshot is not repeated",
        ("epaxos.engine.snapshot.transfer", "in self._checkpoints.left_behind():", "in ():"),
    ),
    (
        "a-garbled-snapshot",
        "installed-unchecked",
        "a snapshot is installed whatever its checksum",
        ("epaxos.engine.snapshot.fetch", "memory if is_intact else None", "memory"),
    ),
    (
        "a-garbled-snapshot",
        "fetched-again-at-once",
        "a failed transfer is repeated without a pause",
        (
            "epaxos.engine.snapshot.fetch",
            "None\n        self.wake_us = now_us + POLL_US",
            "None\n        self.wake_us = now_us",
        ),
    ),
    (
        "a-fetch-resumes",
        "no-probe",
        "a stalled transfer repeats no request",
        ("epaxos.engine.snapshot.fetch", "found.append((self.source, self.transfer.repeat_last(now_us)))", "pass"),
    ),
    (
        "a-fetch-resumes",
        "log-and-snapshot",
        "missed decisions are requested during a fetch",
        ("epaxos.engine.snapshot.transfer", "Fetches(is_active=is_active)", "Fetches(is_active=False)"),
    ),
    (
        "a-source-dies",
        "loyal-for-ever",
        "no offer replaces a transfer",
        ("epaxos.engine.snapshot.fetch", "min(self._rival_us, now_us)", "now_us"),
    ),
    (
        "a-faster-rival",
        "no-rival-wins",
        "a fetch stays with its source however slow that is",
        ("epaxos.engine.snapshot.transfer", "if is_usable and self._rivals", "if False and self._rivals"),
    ),
    (
        "a-faster-rival",
        "a-trial-counts-as-stored",
        "the parts of a rival's trial are not stored, so the installed snapshot lacks them",
        ("epaxos.engine.snapshot.transfer", "now_us, rival.parts)", "now_us)"),
    ),
    (
        "a-pinned-snapshot",
        "no-snapshot-pin",
        "a source drops the snapshot that it is sending",
        (
            "epaxos.engine.snapshot.send",
            "self._checkpoints.retention.snapshot_pins.hold(peer, manifest.number, now_us)",
            "pass",
        ),
    ),
    (
        "a-pinned-snapshot",
        "no-log-pin",
        "only the source retains the log after a snapshot",
        (
            "epaxos.engine.snapshot.transfer",
            "self._checkpoints.retention.log_pins.hold(peer, message.number, now_us)",
            "pass",
        ),
    ),
    (
        "a-pin-never-falls",
        "an-older-pin",
        "a replica that fetches asks for the log from its own position",
        ("epaxos.engine.snapshot.transfer", " or self._fetcher.transfer is not None:", ":"),
    ),
    (
        "a-pin-ends",
        "pinned-for-ever",
        "a pin never expires",
        ("epaxos.engine.snapshot.pins", " if pin[1] > now_us", ""),
    ),
    (
        "a-pin-ends",
        "pinned-on-a-full-disk",
        "a pin holds until writes are refused",
        ("epaxos.engine.snapshot.retention", "[] if self._space.is_tight else", "[] if self._space.is_full else"),
    ),
    (
        "a-full-disk-frees-itself",
        "no-delete-on-a-full-disk",
        "a full disk refuses the deletes that would free it",
        ("epaxos.engine.space", "if demand is Demand.WRITE:", "if demand in (Demand.WRITE, Demand.DELETE):"),
    ),
    (
        "a-full-disk-frees-itself",
        "deletes-to-the-last-byte",
        "deletes use up the whole reserve",
        ("epaxos.engine.space", "Demand.DELETE: 4", "Demand.DELETE: 0"),
    ),
    (
        "a-full-disk-frees-itself",
        "no-checkpoint-on-a-full-disk",
        "a full disk waits for its log to grow before it asks for a checkpoint",
        ("epaxos.engine.space", "if not self.is_full or not self.can_save(_PAGE_BYTES):", "if True:"),
    ),
    (
        "a-full-disk-frees-itself",
        "no-snapshot-on-a-full-disk",
        "a full disk gives up the snapshot that would free it",
        (
            "epaxos.engine.snapshot.checkpoints",
            "if room_bytes <= 0:",
            "if self.space.is_full:",
        ),
    ),
    (
        "a-disputed-snapshot",
        "a-copy-breaks-the-tie",
        "a disputed snapshot replaces the log",
        ("epaxos.engine.snapshot.holders", "if self.is_disputed() else", "if False else"),
    ),
    (
        "diverged-until-reset",
        "divergence-forgotten",
        "a restart serves a state that was outvoted",
        ("epaxos.engine.snapshot.checkpoints", "self.snapshots.declare(Condition.DIVERGED)", "pass"),
    ),
    (
        "diverged-until-reset",
        "served-without-a-state",
        "a replica takes requests after its state was reset",
        ("epaxos.engine.precheck", "has_state:\n            request", "has_state and False:\n            request"),
    ),
    (
        "diverged-until-reset",
        "only-a-later-snapshot",
        "a discarded state is not replaced by one of the same checkpoint",
        ("epaxos.engine.snapshot.checkpoints", " or manifest.number in self._frontiers", ""),
    ),
    (
        "an-ignored-snapshot",
        "loaded-though-ignored",
        "ignore_snapshot loads the snapshot",
        ("epaxos.engine.snapshot.checkpoints", "while self.snapshots.manifests:", "while False:"),
    ),
    (
        "an-ignored-snapshot",
        "ignored-without-a-log",
        "a snapshot is ignored after compaction",
        ("epaxos.engine.snapshot.checkpoints", "if self.history.replaced.sccs:", "if False:"),
    ),
    (
        "another-snapshot-version",
        "formats-compared",
        "hashes of all snapshot versions are compared",
        ("epaxos.engine.snapshot.holders", " if each[0] == own[0]", ""),
    ),
    (
        "a-dropped-unconfirmed-snapshot",
        "skipping-in-turn",
        "an unconfirmed snapshot is never replaced",
        ("epaxos.engine.snapshot.checkpoints", "self.number % 2 == 0", "False"),
    ),
    (
        "a-new-snapshot-for-a-fetch",
        "an-old-snapshot",
        "a snapshot is sent however long the log after it is",
        (
            "epaxos.engine.snapshot.send",
            "not message.number and offer is None and self._withholds(manifest, now_us)",
            "False",
        ),
    ),
    (
        "a-new-snapshot-for-a-fetch",
        "one-voter-hurries",
        "only the source hurries with a snapshot that a majority must hold before it is sent",
        ("epaxos.engine.snapshot.transfer", "(peer, *self._peers.others)", "(peer,)"),
    ),
    (
        "deleted-keys-leave-the-snapshot",
        "deleted-and-kept",
        "only the growth of the log calls for a checkpoint",
        ("epaxos.engine.snapshot.schedule", "2 * keys < self._frozen_keys", "False"),
    ),
    (
        "nops-bring-no-checkpoint",
        "a-checkpoint-for-nops",
        "NOPs alone make a checkpoint due",
        ("epaxos.engine.snapshot.schedule", " or self._applier.commands == self._commands", ""),
    ),
    (
        "no-new-snapshot-without-a-majority",
        "withheld-for-ever",
        "a source waits for a new snapshot without a deadline",
        ("epaxos.engine.snapshot.send", "if now_us >= self._until_us:", "if False:"),
    ),
    (
        "a-snapshot-leaves-the-reserve",
        "a-snapshot-in-the-reserve",
        "a snapshot is written to a full disk",
        ("epaxos.engine.snapshot.checkpoints", "if snapshots.abandon():", "if False:"),
    ),
    (
        "a-snapshot-outruns-the-log",
        "paced-by-the-clock",
        "a snapshot advances with time only",
        ("epaxos.engine.snapshot.write_pace", "LEAD: Final = 2", "LEAD: Final = 0"),
    ),
    (
        "a-commit-without-its-batch",
        "decided-without-a-batch",
        "a Commit is adopted although its batch is unknown",
        ("epaxos.protocols.epaxos.acceptor", "if payload is None:", "if False:"),
    ),
    (
        "a-commit-without-its-batch",
        "every-batch-twice",
        "a Commit repeats a batch of any size",
        ("epaxos.protocols.epaxos.coordinator", "<= state.limits.repeated_bytes", ">= 0"),
    ),
    (
        "a-thrifty-read",
        "a-thrifty-read-for-ever",
        "a thrifty read never goes to the other peers",
        ("epaxos.protocols.epaxos.protocol", "self.reads.widen()", "None"),
    ),
    (
        "a-thrifty-read",
        "a-thrifty-read-asks-too-few",
        "a thrifty read asks one peer less than a majority needs",
        ("epaxos.protocols.epaxos.reads", "state.quorums.slow - 1", "state.quorums.slow - 2"),
    ),
    (
        "an-accept-without-its-batch",
        "voted-without-a-batch",
        "an Accept gets a vote although its batch is unknown",
        ("epaxos.protocols.epaxos.accept_round", "if payload is None:\n", "if False:\n"),
    ),
    (
        "an-accept-without-its-batch",
        "never-the-batch-again",
        "the repetition of an Accept omits the batch too",
        ("epaxos.protocols.epaxos.accept_round", "instance.abal, payload=payload,", "instance.abal, payload=None,"),
    ),
    (
        "a-peer-at-its-memory-limit",
        "writes-without-memory",
        "writes are taken at the memory limit",
        ("epaxos.engine.precheck", " or self._memory.refusal", ""),
    ),
    (
        "a-peer-at-its-memory-limit",
        "no-way-to-free-memory",
        "deletes are rejected at the memory limit",
        ("epaxos.engine.batching.memory.pressure", "{*machine.ops.freeing, ", "{"),
    ),
    (
        "a-peer-at-its-memory-limit",
        "one-frees-all",
        "one replica with free memory ends the refusal for all",
        ("epaxos.engine.batching.memory.pressure", "self._advice[event.replica]", "self._advice[0]"),
    ),
    (
        "a-late-clock-reading",
        "late-means-slow",
        "the age of a clock reading is ignored",
        ("epaxos.engine.cluster_clock", "offset_us + age_us_max)", "offset_us)"),
    ),
    (
        "a-late-renewal",
        "keys-without-a-time",
        "a timed command leaves no time on its keys",
        ("epaxos.kv.commands.registry", "store.stamp(keys_without(READ | WHOLE, call.command))", "pass"),
    ),
    (
        "a-newer-format-comes-last",
        "any-format-at-once",
        "the first offer is taken, whatever its snapshot version",
        ("epaxos.engine.snapshot.transfer", " and has_hope:", " and False:"),
    ),
    (
        "a-newer-format-comes-last",
        "never-a-newer-format",
        "a snapshot of a newer format is always declined",
        ("epaxos.engine.snapshot.transfer", " and has_hope:", ":"),
    ),
    (
        "a-read-recovers",
        "read-sent-once",
        "a lost read is not sent again",
        ("epaxos.protocols.epaxos.reads", "elif state.is_overdue(asked.sent_us, asked.resent):", "elif False:"),
    ),
    (
        "a-read-recovers",
        "read-needs-nothing",
        "an id that only a read waits for is neither asked for nor recovered",
        ("epaxos.protocols.epaxos.reads", "if awaited > decided.low[lane]:", "if False:"),
    ),
    (
        "a-read-of-the-forgotten",
        "read-without-the-floor",
        "the answer to a read leaves out the floor",
        (
            "epaxos.protocols.epaxos.reads",
            "return join(dep, state.low_watermark)",
            "return dep",
        ),
    ),
    (
        "a-read-after-a-restart",
        "read-of-any-incarnation",
        "an answer counts for the read with its number in a later incarnation",
        (
            "epaxos.protocols.epaxos.reads",
            "self._open.get((message.incarnation, message.number))",
            "next((v for k, v in self._open.items() if k[1] == message.number), None)",
        ),
    ),
    (
        "a-read-beside-a-blocked-key",
        "blocked-reads-share-a-batch",
        "reads of blocked keys share a batch with other reads",
        ("epaxos.engine.batching.admission", "kind | reads | part", "(reads or kind) | part"),
    ),
    (
        "s26-reads-of-two-keys",
        "two-keys-without-the-log",
        "a read of several keys is not logged (S26)",
        (
            "epaxos.engine.batching.context",
            "MAX_ENTRIES if self.reads_apart else int(",
            "MAX_ENTRIES if self.reads_apart else 9 * int(",
        ),
    ),
    (
        "a-switch-in-a-cycle",
        "a-replay-that-switches-first",
        "a replay runs the switch of an SCC before its commands",
        (
            "epaxos.engine.apply.applier",
            "for batch in self._batches(scc, payload_of):",
            "for batch in sorted(self._batches(scc, payload_of), key=is_switch, reverse=True):",
        ),
    ),
    (
        "an-outage-during-a-switch",
        "a-switch-for-one-incarnation",
        "a switch holds only for the incarnation that has executed it",
        (
            "epaxos.engine.apply.applier",
            "version > self.sessions.machine_version:",
            "version > self.sessions.machine_version and self._unrecorded:",
        ),
    ),
    (
        "a-snapshot-after-a-switch",
        "a-snapshot-without-its-version",
        "a snapshot lacks the version in force",
        (
            "epaxos.engine.sessions.session_table",
            "left_out=left_out), *self._later]",
            "left_out=left_out)]",
        ),
    ),
)
"""(file, name, story, edit)"""

ENGINE: Final = tuple(
    (f"epaxos/{file}", Mutant(name=name, story=story, edits=(edit,))) for file, name, story, edit in _ROWS
)
