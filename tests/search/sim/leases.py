"""A cluster with read leases in virtual time, whose messages a test can drop by their type.

All voters hold the prefix "k". Every command goes into a history, which the linearizability checker judges.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, cast

from epaxos.bench.harness.virtual import SECRET, VirtualBench
from epaxos.command import READ, Command, Entry
from epaxos.engine.epochs.lease_table import LeasedPrefix, LeaseTable
from epaxos.engine.submission import DEFAULT_LIMITS, NO_CLIENT, Change, Limits, Submit, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.kv.keyspace.codes import Op
from epaxos.messages import Message
from epaxos.packing import pack_commands
from epaxos.protocols.interface import PeerDown
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.checkers.keyed import Observed, judge
from epaxos.testing.checkers.kv_model import KvModel
from epaxos.testing.checkers.record import Form, Part
from epaxos.testing.sim.simulated_node import Node
from epaxos.topology import Matrix

A, B, C = range(3)
PROBES: Final = ("HighestSlotsOK", "ReadIndexOK")
"""The messages that renew a lease."""
CONNECTION: Final = 1 << 30
"""The id of a connection that several commands share."""
_WAIT_MS: Final = 20_000


class _Triangle:
    """Three sites, 20 ms apart."""

    sites = "ABC"

    def one_way_us(self, a: str, b: str) -> int:
        return 10_000 * (a != b)


class Call:
    """One command and its outcome. It is the `Waiter` of that command."""

    def __init__(self, cluster: Leased, site: int, form: Form) -> None:
        self.site, self.form = site, form
        self.asked_us, self.invoked = cluster.now_us, cluster.tick()
        self.returned: int | None = None
        self.data = b""
        self.took_ms = float("inf")
        self.error: Rejected | Unknown | None = None
        self._cluster = cluster

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.data, self.returned = data, self._cluster.tick()
        self.took_ms = (self._cluster.now_us - self.asked_us) / 1_000

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self.error = error


def table(lease_ms: int = 1_000, *rows: LeasedPrefix) -> LeaseTable:
    """Return a table with these rows, or with the prefix "k" at all voters."""
    return LeaseTable(rows or (LeasedPrefix(b"k"),), lease_ms * 1_000)


class Leased(VirtualBench):
    """A cluster in which the key "k" is "old", and every holder has a lease. A leads, if the protocol has a leader."""

    def __init__(
        self,
        protocol: str = "epaxos",
        leases: LeaseTable | None = table(),  # noqa: B008  # it is immutable
        *,
        matrix: Matrix | None = None,
        limits: Limits = DEFAULT_LIMITS,
        clock_ppm: tuple[int, ...] = (),
        has_preferred: bool = True,
    ) -> None:
        self.calls: list[Call] = []
        self.drops: Callable[[int, int, str], bool] = lambda source, peer, kind: False
        """Selects the messages that are lost, by sender, addressee and the name of their type."""
        self.sent: list[str] = []
        self._clock_ppm = clock_ppm
        leader = A if has_preferred and PROTOCOLS[protocol].has_leader else None
        matrix = matrix or cast(Matrix, _Triangle())
        super().__init__(matrix, protocol=protocol, leader=leader, limits=limits, detect_us=2_000_000)
        self.wait(2_500)
        if leases is not None:
            self.change(leases)
            self.wait(1_500)
        self.done(self.set(A, b"k", b"old"))
        self.wait(300)
        self.first_epoch = self.latest.epoch

    def restart(self, node: Node) -> None:
        if self._clock_ppm and not node.incarnation.number:
            self.swarm = replace(self.swarm, clock_ppm=self._clock_ppm)
            node = self.nodes[node.me] = Node(self, node.me)
        super().restart(node)

    def send(self, source: Node, peers: tuple[int, ...], message: Message) -> None:
        kind = type(message).__name__
        self.sent.append(kind)
        super().send(source, tuple(peer for peer in peers if not self.drops(source.me, peer, kind)), message)

    # -- time and faults

    def wait(self, ms: float) -> None:
        """Let time pass."""
        self.run_until(self.now_us + int(ms * 1_000))

    def until(self, condition: Callable[[], object], most_ms: int = _WAIT_MS) -> None:
        """Let time pass until the condition holds."""
        end_us = self.now_us + most_ms * 1_000
        while not condition():
            assert self.advance(end_us), f"not within {most_ms} ms"

    def done(self, call: Call) -> Call:
        """Let time pass until a command has its reply."""
        self.until(lambda: call.returned)
        return call

    def deafen(self, *hears: str) -> None:
        """Let only these types of messages reach C."""
        self.drops = lambda source, peer, kind: peer == C and kind not in hears

    def heal(self) -> None:
        """Lose no more messages."""
        self.drops = lambda source, peer, kind: False

    def part(self, one: int, other: int) -> None:
        """Cut a link in both directions. Its ends notice that after 2 s."""
        for source, peer in ((one, other), (other, one)):
            self.network.cut(source, peer)
            self.after(2_000_000, self.nodes[source].put, PeerDown(peer=peer))

    def join(self, one: int, other: int) -> None:
        """Heal a link that was cut."""
        self.network.uncut(one, other)
        self.network.uncut(other, one)
        self.connect(self.nodes[one], self.nodes[other])

    def change(self, leases: LeaseTable | None, site: int = A, waiter: Waiter = NO_CLIENT) -> None:
        """Propose an epoch with this table."""
        node = self.nodes[site]
        following = node.engine.epoch_log.current.configuration.successor()._replace(leases=leases)
        node.put(Change(waiter, following, node.mono_us(self.now_us + 9_000_000), is_forced=True))

    # -- commands

    def put(self, site: int, packed: bytes, waiter: Waiter = NO_CLIENT, connection_id: int = 0, count: int = 1) -> None:
        """Submit packed commands, by default on a new connection."""
        node = self.nodes[site]
        node.put(Submit(waiter, connection_id or self.tick(), packed, count, node.mono_us(self.now_us + 30_000_000)))

    def command(self, site: int, form: Form, connection_id: int = 0) -> Call:
        """Submit a command that goes into the history."""
        self.calls.append(Call(self, site, form))
        self.put(site, pack_commands(SECRET, [form.command]), self.calls[-1], connection_id)
        return self.calls[-1]

    def other(self, site: int, command: Command) -> Call:
        """Submit a command that the history leaves out."""
        call = Call(self, site, Form(command, "", (), pure=False))
        self.put(site, pack_commands(SECRET, [command]), call)
        return call

    def set(self, site: int, key: bytes = b"k", value: bytes = b"", connection_id: int = 0) -> Call:
        """Submit a SET, by default of a new value."""
        value = value or b"v%d" % len(self.calls)
        return self.command(
            site, Form((Entry(Op.SET, 0, key, value),), "set", (Part(key, "set", value),), False), connection_id
        )

    def get(self, site: int, *keys: bytes, connection_id: int = 0) -> Call:
        """Submit an MGET, by default of "k"."""
        keys = keys or (b"k",)
        return self.command(
            site, Form(mget(keys), "mget", tuple(Part(key, "get") for key in keys), True), connection_id
        )

    def is_local(self, site: int, *keys: bytes) -> bool:
        """Read, and return whether the reply came at once."""
        return self.done(self.get(site, *keys)).took_ms == 0

    # -- views

    def status(self, site: int) -> dict[str, Any]:
        """Return the status of the leases at a replica."""
        status = self.nodes[site].engine.local_reads.status()
        assert status is not None
        return status

    def events(self, event: str) -> int:
        """Return how often the replicas have logged an event."""
        return sum(node.notes[event] for node in self.nodes)

    def is_linearizable(self) -> bool:
        """Let local reads be answered, and judge the history."""
        self.wait(5)
        return not judge(_observed(self.calls)).broken


def mget(keys: Iterable[bytes]) -> Command:
    """Return an MGET."""
    return tuple(Entry(Op.MGET, READ, key, b"") for key in keys)


def _observed(calls: Sequence[Call]) -> Iterable[Observed]:
    for number, call in enumerate(calls):
        form = call.form
        is_told = call.returned and form.verb != "flush"
        results = KvModel().project(form, call.data) if is_told else [None] * len(form.parts)
        if call.returned or not form.pure:
            yield Observed(str(number), call.invoked, call.returned, form.parts, results, form.pure)
