"""The script of `outage` with whole engines in virtual time: the protocol alone, the same on every machine."""

from dataclasses import replace
from typing import Final

from epaxos.bench.harness.cell import READY_WITHIN_S, CellError
from epaxos.bench.harness.outage import WARMUP_S, Progress, Record, Script
from epaxos.bench.harness.timeline import OTHER, SHARED, Answer, Outage
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, Asked, VirtualBench
from epaxos.bench.load.workload import HOT_KEY
from epaxos.command import Entry
from epaxos.engine.submission import Limits
from epaxos.errors import Rejected, Unknown
from epaxos.kv.keyspace.codes import Op
from epaxos.topology import Matrix

DETECT_US: Final = 1_000
"""The time from a kill until the connections of the replica break. Its machine still runs and closes them."""
RETRY_US: Final = 10_000
STEP_US: Final = 250_000
DRAIN_US: Final = 5 * SECOND_US


def run(
    matrix: Matrix, protocol: str, leader: str | None, limits: Limits, script: Script, progress: Progress
) -> Record:
    """As `outage.run`. Raises CellError if the leader is not the chosen one, and Violation if safety is lost."""
    return _Run(matrix, protocol, leader, limits, script).record(progress)


class _Probe(Asked):
    """A write at a restarted replica, repeated until it is acknowledged. It is no part of the load."""

    def __init__(self, bench: VirtualBench, site: str) -> None:
        super().__init__(bench.matrix.index(site), f"back:{site}".encode(), bench.clock)
        self._bench = bench
        self._send()

    def _send(self) -> None:
        self._bench.submit(self, (Entry(Op.SET, 0, self.key, b"1"),))

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self._bench.after(RETRY_US, self._send)


class _Run:
    def __init__(self, matrix: Matrix, protocol: str, leader: str | None, limits: Limits, script: Script) -> None:
        self.matrix, self.protocol, self.script, self.leader = matrix, protocol, script, leader
        self.bench = VirtualBench(
            matrix,
            protocol=protocol,
            limits=limits,
            detect_us=DETECT_US,
            seed=script.seed,
            leader=None if leader is None else matrix.index(leader),
        )
        self.bench.run_until(LINKS_UP_US)
        self.bench.await_fixed_quorum()
        self.bench.settle()
        self.start_us = self.bench.now_us
        self.zero_us = self.start_us + round(WARMUP_S * 1e6)
        self.outages: list[tuple[Outage, _Probe]] = []

    def record(self, progress: Progress) -> Record:
        """Run the script and return its record."""
        bench, script = self.bench, self.script
        record = Record(leader=self.leader)
        for site, name in enumerate(self.matrix.sites):
            plan = script.plan(name)
            record.add_due(name, plan)
            for arrival in (each for client in plan for each in client):
                bench.at(self.start_us + arrival.at_us, bench.ask, site, arrival.key, b"v" * 16)
        for name, killed_us, restarted_us, until_us in script.kills():
            outage = Outage(
                site=name, killed_us=killed_us, restarted_us=restarted_us, serving_us=until_us, until_us=until_us
            )
            bench.at(self.zero_us + killed_us, self._kill, outage)
        for at_us in range(self.start_us, self.zero_us + script.until_us + DRAIN_US, STEP_US):
            bench.run_until(at_us)
            if at_us == self.zero_us:
                self._check_leader()
            progress(f"{at_us / SECOND_US:.0f} s of virtual time, {len(bench.asked)} commands submitted")
        self._enter(record)
        return record

    def _check_leader(self) -> None:
        if self.leader is not None:
            led = {node.engine.protocol.status()["leader"] for node in self.bench.nodes}
            if led != {self.matrix.index(self.leader)}:
                raise CellError(
                    f"{self.protocol} was not led by {self.leader} when the measurement began, "
                    f"{self.zero_us / SECOND_US:g} s after the start: `config.preferred` must lead by then"
                )

    def _kill(self, outage: Outage) -> None:
        self.bench.cut_power(self.matrix.index(outage.site))
        self.bench.at(self.zero_us + outage.restarted_us, self._restart, outage)

    def _restart(self, outage: Outage) -> None:
        self.bench.restart(self.bench.nodes[self.matrix.index(outage.site)])
        self.outages.append((outage, _Probe(self.bench, outage.site)))

    def _serving_us(self, site: str, probe: _Probe) -> int:
        """Return the time of a restarted replica's answer to its probe. Raises CellError if it gives none."""
        while probe.answered_us is None:
            if self.bench.now_us > probe.asked_us + READY_WITHIN_S * SECOND_US:
                raise CellError(f"{site} answered no command within {READY_WITHIN_S:g} s of its restart")
            self.bench.run_until(self.bench.now_us + STEP_US)
        return probe.answered_us - self.zero_us

    def _enter(self, record: Record) -> None:
        record.outages = [replace(each, serving_us=self._serving_us(each.site, probe)) for each, probe in self.outages]
        for each in self.bench.asked:
            if each.took_us is not None and not isinstance(each, _Probe):
                kind = SHARED if each.key == HOT_KEY.encode() else OTHER
                answers = record.answers.setdefault((self.matrix.sites[each.site], kind), [])
                answers.append(Answer(each.asked_us - self.zero_us, each.took_us))
