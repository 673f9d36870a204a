"""Sweeps a data directory: `python -m tests.search.sweep.rounds DIR SEED TIMES`, with `intercept.c` preloaded.

One directory lives through several rounds. In each, the store takes write batches until a fault hits a system call.
It then goes on, closes or crashes. The disk may damage a file. Two starts are hit too, and the next must find all
that was acknowledged. Each of these steps is a dimension, and the rounds go on until all pairs of them have met.
The threads of the store are real, so a seed does not fix their order. A failure prints what happened.
"""

import contextlib
import faulthandler
import os
import select
import sys
import threading
import traceback
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio

from epaxos.errors import StorageError
from epaxos.storage import crash_recovery, lmdb, syncer, wal_file, wal_format, wal_store
from epaxos.storage.crash_recovery import commit_all
from epaxos.storage.identity import Owner, PeerRecord
from epaxos.storage.stages import POSITION
from epaxos.storage.volume import DirectoryVolume
from epaxos.storage.wal_store import StoredRecords, WalStore
from tests.search.sweep.disk import CRASHES, FAULTS, Disk, Fault
from tests.search.sweep.expected import NEWEST, RINGS, THRESHOLDS, Model
from tests.support.pairs import Pairs
from tests.support.watchdog import note_progress, watched

OWNER = Owner(cluster="c", replica="a", members=("a", "b", "c"), protocol="p", secret="")
ROUNDS = 6
"""Of one directory."""
WITHIN_S = 40
"""For one round. Time in which it waits for a processor does not count."""

STORE_CALLS = ("write log", "sync log", "write data.mdb", "sync data.mdb")
HARMLESS = ("none", "bit in the newest batch", "bit in an older batch")
FATAL = {
    "both copies": "was on this disk and is damaged|not the write-ahead log|cut short",
    "log cut": "cut short|not the write-ahead log",
    "log gone or older": "not the write-ahead log",
    "bit in identity": "is damaged|written with schema",
}
"""Damage after which a start may be refused, and the words of the refusal."""


class Life:
    """A directory, from its first start on."""

    def __init__(self, root: Path, rng: Random, trace_lines: list[str]) -> None:
        self.disk = Disk(root, rng, trace_lines)
        self.model = Model(rng)
        self.has_sized = False
        """This incarnation has taken a batch of the size that was asked for."""
        self._rng, self._trace_lines, self._path = rng, trace_lines, root / "data"
        self._log = self._path / "records" / "log"
        self._held = contextlib.ExitStack()
        self._older_log: bytes | None = None
        self._is_unusable = False
        self._has_lost_writes = False
        self._descriptors = len(os.listdir("/proc/self/fd"))

    def start(self, ring: int, worker: str, injection: Fault | None = None) -> None:
        """Open the directory, and check what it holds. Raises StorageError."""
        self._trace_lines.append(f"start with {injection}")
        older_log, self.disk.injection = self.disk.read(self._log), injection
        workers = {"worker": syncer.PureWorker} if worker == "pure" else {}
        with (
            mock.patch.object(WalStore, "open", partial(WalStore.open, log_bytes=ring, first_map_bytes=1 << 16)),
            contextlib.ExitStack() as held,
        ):
            held.enter_context(mock.patch.object(wal_file, "Syncer", partial(syncer.Syncer, **workers)))
            held.enter_context(mock.patch.object(os, "statvfs", self.disk.statvfs))
            held.enter_context(mock.patch.object(crash_recovery, "commit_all", self._commit_recovered))
            mounted = held.enter_context(DirectoryVolume(self._path).open(OWNER, map_bytes=1 << 32))
            self._held = held.pop_all()
        self.store, self._history, self._peers = mounted.store, mounted.disk_history, mounted.peer_records
        self.disk.injection, self._older_log, self.has_sized = None, older_log, False
        self.model.begin(self.store)
        for seen in self.model.announced:
            assert self._history.incarnation > seen.incarnation, "an incarnation is used twice"
            assert self._history.holds(seen, self.store.reached), "peers would take the disk for an older copy"
        assert self.model.met.items() <= self._peers.met.items(), "a peer is forgotten"
        self.model.announced.append(self._history.seen(self.store.reached))

    def faulty_start(self, ring: int, worker: str, injection: Fault) -> None:
        try:
            self.start(ring, worker, injection)
        except StorageError:
            if not injection.call or injection.fault == "interrupted":
                raise
            self._note(injection)
            self._restart(cuts_power=injection.fault == "power cut" or self._rng.random() < 0.3)
        else:
            assert injection.fault == "interrupted" or not injection.call.startswith("sync"), (
                "a failed sync was ignored"
            )
            self.stop("power cut")

    def work(self, case: dict, injection: Fault | None) -> None:
        """Write groups of batches until the fault has come, and the store has coped with it."""
        self.disk.injection = injection
        for group in range(20):
            with self.disk.slow({"slow log": "log", "slow table": "data.mdb"}.get(case["pace"])):
                self._write_group(case, is_sized=group == 0 or self._rng.random() < 0.1)
            if case["call"] == "identity":
                self._meet()
            self._settle()
            if injection is None or injection.call:
                break
            if "data.mdb" in case["call"] or self._rng.random() < 0.2:
                self.store.scrub()  # it begins a commit of the table
        if injection and injection.call and injection.fault == "full" and injection.call in STORE_CALLS:
            self._write_group(case, is_sized=False, waits=False)
            self._while(lambda: self.disk.refusals[injection.call.split()[1]] < 2, retries=True)

    def go_on(self, injection: Fault) -> None:
        """Free space, and assert that the store catches up or has failed, as that fault demands."""
        self._trace_lines.append("goes on")
        self.disk.is_full = False
        self._while(self._is_logging, retries=injection.fault == "full")
        looks_full = injection.call == "write data.mdb" and self.disk.free_bytes < lmdb.NEARLY_FULL_BYTES
        if injection.fault == "error" and injection.call in STORE_CALLS and not looks_full:
            self._while(lambda: True)
            durable = self.store.durable
            with pytest.raises(StorageError):
                self.store.write(self.model.batch())
            self.store.measure_free_space()
            assert self.store.acknowledge() == durable, "a failed store went on"
        elif not self.disk.has_failed_meta:
            assert self.store.failure is None, self.store.failure
            assert self.store.durable == len(self.model.states) - 1

    def free_and_close(self) -> None:
        """Free space, and close before the owner has asked the WAL to try again. The table tries by itself."""
        store, self.disk.is_full, self.disk.injection = self.store, False, None
        self._while(lambda: store._stages.is_taking or (self._is_logging() and not store._wal.is_full))
        may_fail = self.disk.has_failed_meta
        self.stop("close")
        assert may_fail or store.failure is None, store.failure

    def stop(self, how: str, injection: Fault | None = None) -> None:
        self._trace_lines.append(
            f"{how} with {self.model.durable} of {len(self.model.states) - 1} batches acknowledged"
        )
        self._note(self.disk.injection)
        self.disk.injection = injection
        self.disk.is_dead |= how in CRASHES
        self._held.close()
        self._note(injection)
        self.model.acknowledge(self.store.durable)
        self.model.announced.append(self._history.seen(self.store.reached))
        if self.store.failure is None:
            assert self.store.durable == len(self.model.states) - 1, "a clean close has left batches out"
        elif self._has_lost_writes and not self.disk.is_dead:
            assert self.disk.read(self._path / "unusable"), "the next start would trust pages that the kernel has lost"
        elif self.disk.is_full and not self.disk.is_dead:
            assert "free some space" in str(self.store.failure), self.store.failure
        self._restart(cuts_power=how == "power cut" or (injection is not None and injection.fault == "power cut"))

    def look(self) -> None:
        """Check the records as the tools read them, which changes nothing."""
        with contextlib.closing(StoredRecords(self._log.parent)) as stored:
            assert stored.reached == self.model.reached + self.model.check(stored)

    def damage(self, damage: str, ring: int, worker: str) -> bool:
        """Damage a file, if it has what that needs. Fatal damage is refused or loses nothing, and is then undone."""
        path = self._path / "identity" if damage == "bit in identity" else self._log
        intact = self.disk.read(path)
        if damage == "none":
            return True
        damaged = self._damaged(damage, bytearray(intact))
        if damaged == intact:
            return False
        self._trace_lines.append(damage)
        self.disk.replace(path, damaged)
        if damage in FATAL:
            try:
                self.start(ring, worker)
            except StorageError as error:
                assert any(words in str(error) for words in FATAL[damage].split("|")), error
                self.disk.replace(path, intact)
            else:
                self.stop("kill")
        return True

    def _damaged(self, damage: str, data: bytearray) -> bytes | None:
        rng, model = self._rng, self.model
        if damage == "log gone or older":
            return rng.choice((None, b"", self._older_log))
        # Only a later batch shows that one is missing. Without that, the loss of both copies looks like a crash.
        batches = {
            "bit in the newest batch": [model.durable],
            "bit in an older batch": range(1, model.durable),
            "both copies": range(1, model.vouched + 1),
            "log cut": range(1, model.durable + 1),
        }.get(damage, ())
        marks = [mark for number in batches if number and (mark := model.states[number][NEWEST]) in data]
        if damage == "bit in identity":
            places = [data.index(rng.choice((b'"disk": "', b'"incarnation": ', b'"reached": '))) + 11]
        elif not marks:
            return data
        else:
            mark = rng.choice(marks[-3:])
            places = sorted({data.index(mark), data.rindex(mark)})
        if damage == "log cut":
            return data[: rng.choice(places)]
        for place in places if damage == "both copies" else [rng.choice(places)]:
            if damage in HARMLESS:  # anywhere in its page, and often in the head
                place += rng.choice((rng.randrange(32), rng.randrange(4096))) - place % 4096
            data[place] ^= 1 << rng.randrange(8)
        return data

    def _write_group(self, case: dict, *, is_sized: bool, waits: bool = True) -> None:
        measure, below = THRESHOLDS[case["threshold"]]
        sized = partial(self.model.batch, measure, below(case["ring"]) + (case["side"] == "above"))
        group = [self.model.batch] * self._rng.choice((2, 3, 20 if case["pace"] == "slow table" else 4))
        if is_sized:
            group += [sized] * self._rng.choice((1, 1, 2))
            self._rng.shuffle(group)
        for draw in group:
            if self.store.failure is not None:
                return
            self.store.write(draw())
            self.has_sized |= draw is sized
            if waits and case["pace"] == "one by one":
                self._settle()
            elif case["pace"] == "slow table":
                self._hear(0.0002)
        if case["pace"] == "slow table":
            self._read()

    def _read(self) -> None:
        try:
            self.model.check(self.store)
        except StorageError:
            if not self.disk.has_failed_meta:
                raise

    def _commit_recovered(self, env, records) -> None:
        """Only the last transaction of a recovery ends with a whole batch. The rest must outlast a power cut."""
        if POSITION not in records and NEWEST in records:
            durable = [state.get(NEWEST) for state in self.model.states[: self.model.durable + 1]]
            assert records[NEWEST] in durable, "a power cut could leave half a batch"
        commit_all(env, records)

    def _meet(self) -> None:
        met = {f"peer {len(self._trace_lines)} {self._rng.random()}": PeerRecord(self._history.disk, 1)}
        with contextlib.suppress(StorageError):
            trio.run(self._peers.remember, met)
            self.model.met |= met

    def _settle(self) -> None:
        self._while(lambda: self.store.backlog_bytes and not self.disk.is_full and not self.disk.is_dead)
        self._read()

    def _is_logging(self) -> bool:
        """True while the WAL has something to write. Its header is not part of the backlog."""
        return bool(self.store.backlog_bytes or self.store._wal._unsynced)

    def _while(self, waits, *, retries: bool = False) -> None:
        """Wait as the owner of a store does. Without `retries` only a signal of the store ends each wait."""
        while waits() and self.store.failure is None:
            if retries:
                self.store.measure_free_space()
            self._hear(0.001 if retries else None)

    def _hear(self, within_s: float | None) -> None:
        if self.disk.injected_fd in select.select([self.store, self.disk.injected_fd], [], [], within_s)[0]:
            os.eventfd_read(self.disk.injected_fd)
        self.model.acknowledge(self.store.acknowledge())

    def _note(self, injection: Fault | None) -> None:
        if injection is not None and injection.fault == "error" and injection.call in ("sync log", "sync data.mdb"):
            self._has_lost_writes = True

    def _restart(self, *, cuts_power: bool) -> None:
        """Begin a new process. If the directory is marked as unusable, do as the mark says."""
        assert len(os.listdir("/proc/self/fd")) == self._descriptors, "a descriptor was left open"
        assert not [each for each in threading.enumerate() if each.name.startswith(("log", "committer"))]
        self._trace_lines.append("the machine restarts" if cuts_power else "a new process")
        self.disk.restart(cuts_power=cuts_power)
        if self.disk.read(self._path / "unusable") is not None:
            assert self._has_lost_writes, "the directory is marked as unusable, though the kernel has lost nothing"
            with pytest.raises(StorageError, match="no replica may start here"):
                self.start(RINGS[0], "pure")
            self.disk.restart(cuts_power=True)
            self.disk.replace(self._path / "unusable", None)
        self._has_lost_writes = False


class Sweep:
    """Hits the first call of a kind, the next time the second, and so on, until there is none."""

    def __init__(self, root: Path, seed: int) -> None:
        self.trace_lines: list[str] = []
        self.calls: dict[tuple[str, str], int] = {}
        """How many calls were hit, for each step and fault whose sweep has come to its end."""
        self._root, self._rng = root, Random(seed)
        self._numbers = Counter[tuple[str, str]]()
        self._life: Life | None = None
        self._rounds = 0

    def round(self, case: dict) -> dict:
        """Run a round, and return the conditions that it has reached."""
        note_progress()
        print(".", end="", flush=True)
        if self._rounds % ROUNDS == 0:
            self.first_start(self._rng.choice(FAULTS))
        self._rounds += 1
        life, rng, reached = self._life, self._rng, dict(case)
        self.trace_lines.append(str(case))
        life.disk.free_bytes = case["free"]
        life.start(case["ring"], case["worker"])
        if case["call"] == "close":
            life.work(case, None)
            with self._next("close", case["fault"]) as injection:
                life.stop("close", injection)
            life.disk.restart(cuts_power=case["then"] == "power cut")
        else:
            injection = self._fault_for_work(case)
            life.work(case, injection)
            if case["then"] == "go on" and injection.call:
                life.go_on(injection)
                if life.store.failure is None and not life.disk.has_failed_meta:
                    life.work(case, again := self._fault_for_work(case))
                    life.go_on(again)
            if case["then"] == "free and close":
                life.free_and_close()
            elif case["fault"] == "power cut":
                life.stop("power cut")
            else:
                life.stop(rng.choice(CRASHES) if case["then"] == "go on" else case["then"])
        if not life.has_sized:
            del reached["threshold"], reached["side"]
        if not injection.call:
            del reached["call"], reached["fault"], reached["then"]
        if not life.damage(case["damage"], case["ring"], case["worker"]):
            del reached["damage"]
        life.look()
        if case["start"] != "sound":
            with self._next("start", case["start"]) as injection:
                life.faulty_start(rng.choice(RINGS), case["worker"], injection)
            if not injection.call:
                del reached["start"]
            with self._next("start", rng.choice(self.unswept("start") or FAULTS)) as injection:
                life.faulty_start(rng.choice(RINGS), case["worker"], injection)
        return reached

    def unswept(self, step: str) -> list[str]:
        return [fault for fault in FAULTS if (step, fault) not in self.calls]

    def first_start(self, fault: str) -> None:
        """Begin a new directory, whose first start is hit."""
        note_progress()
        self.end()
        self._life = Life(self._root, self._rng, self.trace_lines)
        with self._next("first start", fault) as injection:
            self._life.faulty_start(RINGS[0], "compiled", injection)

    def end(self) -> None:
        """Check the directory for the last time, and remove it."""
        if self._life is not None:
            self._life.start(RINGS[0], "compiled")
            self._life.stop("power cut")
            self._life.look()
            self._life.disk.close()
        self._life = None
        self.trace_lines.clear()

    def _fault_for_work(self, case: dict) -> Fault:
        if case["call"] == "identity":
            calls = ("write identity.new", "open identity.new", "sync identity.new", "rename identity.new", "sync data")
            return Fault(case["fault"], 1, calls[0] if case["fault"] == "interrupted" else self._rng.choice(calls))
        return Fault(case["fault"], self._rng.randint(1, 3 if case["call"].startswith("sync") else 8), case["call"])

    @contextlib.contextmanager
    def _next(self, step: str, fault: str):
        self._numbers[step, fault] += 1
        yield (injection := Fault(fault, self._numbers[step, fault]))
        if not injection.call:
            self.calls[step, fault] = max(self.calls.get((step, fault), 0), self._numbers.pop((step, fault)) - 1)


def conditions() -> Pairs:
    pairs = Pairs(
        threshold=THRESHOLDS,
        side=("below", "above"),
        ring=RINGS,
        free=(lmdb.NEARLY_FULL_BYTES // 2, wal_store.ROOMY_BYTES // 2, wal_store.ROOMY_BYTES),
        pace=("one by one", "slow log", "slow table"),
        worker=("compiled", "pure"),
        call=(*STORE_CALLS, "identity", "close"),
        fault=FAULTS,
        then=("go on", "close", "free and close", *CRASHES),
        damage=(*HARMLESS, *FATAL),
        start=("sound", *FAULTS),
    )
    pairs.exclude(fault="interrupted", call=["sync log", "sync data.mdb"])
    pairs.exclude(fault=list(CRASHES), then=["go on", "close"])
    pairs.exclude(fault="power cut", then="kill")
    pairs.exclude(fault=[each for each in FAULTS if each != "full"], then="free and close")
    pairs.exclude(call="close", then=["go on", "close", "free and close"])
    return pairs


def main(root: Path, seed: int, times: int) -> None:
    lmdb.RETRY_S = 0.001
    crash_recovery.GROUP_BYTES = 1 << 14  # so that a recovery takes several transactions
    wal_format._PIECE_BYTES = 1_000  # and a checksum several steps
    pairs, sweep = conditions(), Sweep(root, seed)

    def fail(error: BaseException | None) -> None:
        """End at once: the threads of a store that is left open may never end."""
        print(*sweep.trace_lines, sep="\n", file=sys.stderr)
        faulthandler.dump_traceback()
        traceback.print_exception(error)  # last, since a log may show only its end
        os._exit(1)

    sys.excepthook = lambda _, error, __: fail(error)
    sys.unraisablehook = threading.excepthook = lambda raised: fail(raised.exc_value)
    for case in pairs.cases(seed, times=times):
        pairs.count(**sweep.round(case))
    while faults := sweep.unswept("start") + sweep.unswept("close"):
        case |= {"start": faults[0], "call": "close", "fault": faults[-1], "then": "power cut", "threshold": "page"}
        pairs.count(**sweep.round(case))
    while faults := sweep.unswept("first start"):
        sweep.first_start(faults[0])
    sweep.end()
    print()
    for (step, fault), calls in sorted(sweep.calls.items()):
        print(f"{fault} at each of the {calls} calls of a {step}")
        assert calls, "no call was intercepted"
    pairs.check()


if __name__ == "__main__":
    with watched(WITHIN_S):
        main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
