"""Bugs in the order of a connection, in long lists of competitors and in hand-overs, each with its scenario file."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant, of_leader

_EPAXOS: Final = "epaxos.protocols.epaxos."
_ADMISSION: Final = "epaxos.engine.batching.admission"
_CONNECTIONS: Final = "epaxos.engine.batching.connection_order"

ORDER_KNOWN: Final = (
    ("epaxos/a-read-after-a-read", "read-by-a-minority"),
    ("epaxos/a-read-after-a-read", "read-ignores-answers"),
    ("epaxos/a-read-after-a-read", "read-before-execution"),
    ("epaxos/a-read-in-its-connection", "write-overtakes-a-read"),
    ("epaxos/two-reads-of-a-connection", "reads-in-any-order"),
    ("epaxos/logged-reads-of-a-connection", "logged-reads-in-any-order"),
    ("epaxos/a-stale-read-in-its-connection", "stale-before-its-write"),
    ("paxos/no-transfer-without-an-election-quorum", "paxos-transfer-without-a-quorum"),
)
"""(file, mutant of the registry)"""

_ROWS: Final = (
    (
        "a-mixed-batch",
        "never-mixed",
        "a pipeline with a contended command costs two instances",
        (_ADMISSION, "2 * waiting > queue.commands", "False"),
    ),
    (
        "a-mixed-batch",
        "mixed-without-a-window",
        "mixed batches count in no window",
        (_ADMISSION, "busy = MIXED_KEYS", "busy = NO_KEYS"),
    ),
    (
        "a-mixed-batch",
        "mixed-beside-a-blocked-key",
        "cold keys join a contended batch although a window is full",
        (_ADMISSION, " or self.in_flight.windows[0].is_any_full", ""),
    ),
    (
        "a-mixed-batch",
        "mixed-out-of-order",
        "a mixed batch passes an undecided write of its connection",
        (_ADMISSION, "or self._is_out_of_order(", "or not pass_.is_mixed and self._is_out_of_order("),
    ),
    (
        "two-reads-of-a-connection",
        "a-whole-batch-is-deferred",
        "the reads of other connections wait with a deferred one",
        ("epaxos.engine.batching.in_flight", "if not ready:", "if True:"),
    ),
    (
        "reads-behind-an-expired-key",
        "overtaken-in-its-batch",
        "a read that is proposed again is passed by a later read in its batch",
        ("epaxos.engine.apply.replies", "if requeued is None:", "if True:"),
    ),
    (
        "reads-behind-an-expired-key",
        "overtaken-in-the-queue",
        "a read that is proposed again is passed while it waits in the queue",
        ("epaxos.engine.batching.in_flight", "Connections(queue.connections)", "Connections({})"),
    ),
    (
        "a-stale-read-in-its-connection",
        "write-overtakes-a-stale-read",
        "a write does not wait for a deferred stale read of its connection",
        (_CONNECTIONS, "if slices[0].precedes(slice_)}", "if proposed.submitted}"),
    ),
    (
        "a-stale-read-in-its-connection",
        "expired-and-served",
        "a stale read returns an expired key",
        (
            "epaxos.engine.expiry.expired_reads",
            "batch.with_commands(packed)",
            "Batch.of(batch.name, packed)",
        ),
    ),
    (
        "a-probe-beside-a-hung-disk",
        "probe-answered-from-memory",
        "the answer to a freshness read names a slot whose PreAccept waits for the disk",
        (_EPAXOS + "highest_slots", "self.state.send((peer,), answer)", "self.state.send((peer,), answer, NOTHING)"),
    ),
    (
        "s07c-too-many-competitors",
        "silent-about-many",
        "a member with too many competitors does not answer Validate (W6)",
        (_EPAXOS + "messages", "@message(22)", "@message(22, since=99)"),
    ),
    (
        "s11b-an-unnamed-competitor",
        "a-part-for-the-whole",
        "a candidate is kept once the named competitors have yielded (W6)",
        (_EPAXOS + "recovery.recoverer", "|= isinstance(answer, ValidatePart)", "= False"),
    ),
    (
        "s11c-a-competitor-named-in-vain",
        "named-in-vain",
        "a member is not told the decision of the competitor that fills its partial list (W6)",
        (_EPAXOS + "recovery.recoverer", "        self._send_commits(recovery)\n", ""),
    ),
)
"""(file, name, story, edit)"""

ORDER: Final[tuple[tuple[str, Mutant], ...]] = (
    *((f"epaxos/{file}", Mutant(name=name, story=story, edits=(edit,))) for file, name, story, edit in _ROWS),
    (
        "paxos/a-target-without-links",
        of_leader(
            "paxos-invited-without-links",
            "the preferred replica campaigns although it reaches no election quorum",
            ("leader.election", " and can_win:", ":"),
        ),
    ),
)
