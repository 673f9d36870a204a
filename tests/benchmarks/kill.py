"""Repeated `kill -9` of replicas under load: the gaps at the other sites, and a check of the data afterwards.

At every site some clients increment keys of their own. Others use keys that all sites share (SET, GET, APPEND, INCRBY,
MSET, MGET), one command at a time. At a fixed interval some replicas are killed together, and restarted on their data
directories. At the end all keys are read at every replica.

The history of the shared keys must be linearizable. Every counter must have the same value everywhere. That value lies
between the acknowledged increments and those plus the unknown ones.
"""

import itertools
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final, NamedTuple

import click
import hiredis
import trio

from epaxos.bench.harness.cell import READY_WITHIN_S
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import MATRIX, PROTOCOL, Flag, OnMatrix, flags_of
from epaxos.bench.harness.places import written
from epaxos.bench.harness.sites import leader_of
from epaxos.bench.load.resp import ConnectionLost, ErrorReply, RespConnection
from epaxos.bench.load.schedule import OUTCOME_UNKNOWN
from epaxos.client.link import failure
from epaxos.errors import ConfigError
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.runtime.terminal.amount import POSITIVE
from epaxos.runtime.terminal.columns import Column, ms, render
from epaxos.testing.checkers.record import Outcome
from epaxos.testing.client_history import History, Load
from epaxos.topology import Matrix

RECONNECT_S: Final = 0.05
POLL_S: Final = 0.05

OWN: Final = "own"
SHARED: Final = "shared"
KINDS: Final = (OWN, SHARED)
LEADER: Final = "leader"

Progress = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class KillOptions(OnMatrix):
    """The load, the interval of the kills, and the victims."""

    matrix: Annotated[str, MATRIX] = "epaxos5"
    protocol: Annotated[str, PROTOCOL] = DEFAULT_PROTOCOL
    victims: Annotated[
        str, Flag("The number of sites to kill at a time, in turn; or names of sites, with commas; or `leader`.")
    ] = "1"
    seconds: Annotated[float, Flag("Time under load.", POSITIVE)] = 15.0
    """The load lasts longer if this time is too short for all kills that fit into it."""
    every_s: Annotated[float, Flag("Seconds between kills; half of it down.", POSITIVE, "--every")] = 10.0
    """The first kill comes after half of this time. The victims are down for half of it, and until clients at all other
    sites were answered. The next kill waits until the victims serve again."""
    clients: Annotated[int, Flag("Clients at each site, of each kind.", click.IntRange(1, 100))] = 1
    seed: int = 1


@dataclass
class Counter:
    """The acknowledged and unknown increments of one client's key."""

    acknowledged: int = 0
    unknown: int = 0


class Round(NamedTuple):
    """One kill. Times are in microseconds of the trio clock."""

    victims: tuple[str, ...]
    killed_us: int
    restarted_us: int
    ready_us: int
    """The time at which all victims had answered a command again."""


@dataclass
class KillResult:
    """The results of a run in which replicas were killed."""

    options: KillOptions
    sites: tuple[str, ...]
    began_us: int = 0
    ended_us: int = 0
    rounds: list[Round] = field(default_factory=list)
    acks_us: dict[tuple[str, str], list[int]] = field(default_factory=dict)
    """(site, kind of key) -> the times of its acknowledgements."""
    counters: dict[str, Counter] = field(default_factory=dict)
    history: History = field(default_factory=History)
    wrong: list[str] = field(default_factory=list)
    undecided: int = 0
    """The number of shared keys whose history was too contended to check."""

    def quiet_gap_us(self, site: str, kind: str) -> int | None:
        """Return the longest time without an acknowledgement at a site before the first kill."""
        until_us = self.rounds[0].killed_us if self.rounds else self.ended_us
        times = [t for t in self.acks_us.get((site, kind), ()) if self.began_us <= t <= until_us]
        return max((b - a for a, b in itertools.pairwise(times)), default=None)

    def gaps_us(self, site: str, kind: str) -> list[int]:
        """Return the longest time without an acknowledgement at a site for each round that it survived, ascending."""
        gaps = []
        for round_ in self.rounds:
            if site not in round_.victims:
                first, last = round_.killed_us, round_.ready_us
                times = [t for t in self.acks_us.get((site, kind), ()) if first <= t <= last]
                gaps.append(max(b - a for a, b in itertools.pairwise([first, *times, last])))
        return sorted(gaps)


async def run_kill(options: KillOptions, progress: Progress = lambda text: None) -> KillResult:
    """Run the measurement in a temporary directory.

    Raises ConfigError for unknown victims and for victims that leave no majority. Raises ClusterError if a replica ends
    by itself or does not come back.
    """
    matrix = options.load_matrix()
    choose = _victims_of(options, matrix)
    result = KillResult(options, matrix.sites)
    with TemporaryDirectory(prefix="epaxos-kill-") as directory:
        emulate = written(matrix, Path(directory))
        spec = ClusterSpec(names=matrix.sites, directory=Path(directory), protocol=options.protocol, emulate=emulate)
        async with local_cluster(spec) as cluster:
            progress(f"starting {len(matrix.sites)} replicas")
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            shared = Load(Random(options.seed), readers=len(matrix.sites))
            await _load(cluster, result, shared, choose, progress)
            progress("waiting for commands in flight")
            await cluster.wait_quiet(within_s=READY_WITHIN_S)
            progress("reading all keys at every replica")
            await _converge(cluster, result, shared)
    return result


# ---------------------------------------------------------------------------------------------------------- the victims

Victims = Callable[[LocalCluster, int], Awaitable[Sequence[str]]]
"""(the cluster, the number of earlier kills) -> the next victims."""


def _victims_of(options: KillOptions, matrix: Matrix) -> Victims:
    """Return the function that chooses the victims. Raises ConfigError for an impossible choice."""
    sites, spared = matrix.sites, len(matrix.sites) // 2
    if options.victims == LEADER:
        return partial(_leader, matrix)
    if options.victims.isdecimal():
        count = int(options.victims)
        named: list[str] = []
    else:
        named = [sites[matrix.index(name)] for name in options.victims.split(",")]
        count = len(named)
    if not 1 <= count <= spared:
        raise ConfigError(f"{count} victims of {len(sites)} replicas: at least 1, and at most {spared}, may be down")

    async def choose(cluster: LocalCluster, kills: int) -> Sequence[str]:
        return named or [sites[(kills * count + i) % len(sites)] for i in range(count)]

    return choose


async def _leader(matrix: Matrix, cluster: LocalCluster, kills: int) -> Sequence[str]:
    """Return the leader, as soon as all replicas agree. Raises ConfigError for a protocol without a leader."""
    while True:
        statuses = [await cluster.status(site) for site in matrix.sites]
        try:
            leader = leader_of(matrix, statuses)
        except ValueError:
            await trio.sleep(POLL_S)
            continue
        if leader is None:
            raise ConfigError(f"{cluster.spec.protocol} has no leader to kill")
        return [leader]


# -------------------------------------------------------------------------------------------------------------- the run


async def _load(cluster: LocalCluster, result: KillResult, shared: Load, choose: Victims, progress: Progress) -> None:
    """Run the clients and the kills for the chosen time."""
    options = result.options
    result.began_us = _now_us()
    async with trio.open_nursery() as nursery:
        for site in result.sites:
            for client in range(options.clients):
                nursery.start_soon(_client, cluster, result, site, OWN, partial(_increment, result, site, client))
                nursery.start_soon(_client, cluster, result, site, SHARED, partial(_share, result, site, shared))
        end_s = trio.current_time() + options.seconds
        next_s = trio.current_time() + options.every_s / 2
        for kills in range(int(options.seconds / options.every_s)):
            await trio.sleep_until(next_s)
            result.rounds.append(await _kill(cluster, result, await choose(cluster, kills)))
            progress(_word(result, end_s))
            next_s = max(next_s + options.every_s, trio.current_time())
        await trio.sleep_until(end_s)
        nursery.cancel_scope.cancel()
    result.ended_us = _now_us()


def _word(result: KillResult, end_s: float) -> str:
    last = result.rounds[-1]
    answered = sum(map(len, result.acks_us.values()))
    left_s = max(0.0, end_s - trio.current_time())
    return f"kill {len(result.rounds)}: {' and '.join(last.victims)}; {answered} answered, {left_s:.0f} s to go"


async def _kill(cluster: LocalCluster, result: KillResult, victims: Sequence[str]) -> Round:
    """Kill the victims together, wait, and restart them."""
    killed_us = _now_us()
    async with trio.open_nursery() as nursery:
        for victim in victims:
            nursery.start_soon(cluster.kill, victim)
    await trio.sleep(result.options.every_s / 2)
    await _answered_since(result, set(result.sites) - set(victims), killed_us)
    restarted_us = _now_us()
    for victim in victims:
        await cluster.launch(victim)
    for victim in victims:
        await cluster.wait_until(
            victim, lambda _, status: status["behind"] == 0, within_s=READY_WITHIN_S, what="serve again"
        )
        await cluster.ask(victim, "INCR", f"back:{victim}")
    return Round(tuple(victims), killed_us, restarted_us, _now_us())


async def _answered_since(result: KillResult, sites: Collection[str], since_us: int) -> None:
    """Return when clients at each of these sites were answered on keys of their own after that moment.

    It gives up after `READY_WITHIN_S`: the result shows how long they waited.
    """
    with trio.move_on_after(READY_WITHIN_S):
        while True:
            if all(result.acks_us[site, OWN][-1:] > [since_us] for site in sites):
                return
            await trio.sleep(POLL_S)


Ask = Callable[[RespConnection], Awaitable[bool]]
"""Send one command. Return True if it was answered."""


async def _client(cluster: LocalCluster, result: KillResult, site: str, kind: str, ask: Ask) -> None:
    """Send one command after the other, on a new connection if the old one is lost."""
    acks = result.acks_us.setdefault((site, kind), [])
    while True:
        try:
            async with RespConnection(await cluster.connect(site)) as connection:
                while True:
                    if await ask(connection):
                        acks.append(_now_us())
        except OSError, ConnectionLost:
            await trio.sleep(RECONNECT_S)


async def _increment(result: KillResult, site: str, client: int, connection: RespConnection) -> bool:
    """Increment the client's own key. Without a reply the outcome is unknown."""
    key = f"own:{site}:{client}"
    counter = result.counters.setdefault(key, Counter())
    counter.unknown += 1
    try:
        await connection.call("INCR", key)
    except ErrorReply as error:
        if not str(error).startswith(OUTCOME_UNKNOWN):
            counter.unknown -= 1
        return False
    counter.unknown -= 1
    counter.acknowledged += 1
    return True


async def _share(result: KillResult, site: str, shared: Load, connection: RespConnection) -> bool:
    outcome = await result.history.call(f"client at {site}", shared.next(), partial(_execute, connection))
    return outcome is Outcome.DONE


async def _execute(connection: RespConnection, *args: bytes) -> Any:
    """As `history.Execute`."""
    try:
        return await connection.call(*args)
    except ErrorReply as error:
        raise failure(hiredis.ReplyError(str(error))) from error


async def _converge(cluster: LocalCluster, result: KillResult, shared: Load) -> None:
    """Check the final values. No command is in flight, so each replica's answer is final."""
    finals: dict[bytes, set[bytes]] = {}
    with trio.fail_after(READY_WITHIN_S):
        for site in result.sites:
            async with RespConnection(await cluster.connect(site)) as connection:
                for action in shared.survey():
                    await result.history.call(f"reader at {site}", action, partial(_execute, connection))
                    finals.setdefault(action.words[1], set()).add(repr(result.history.entries[-1].reply).encode())
        for key, counter in sorted(result.counters.items()):
            values = {site: int(await cluster.ask(site, "GET", key) or 0) for site in result.sites}
            low, high = counter.acknowledged, counter.acknowledged + counter.unknown
            if len(set(values.values())) != 1 or not low <= values[result.sites[0]] <= high:
                result.wrong.append(f"{key}: {values}, acknowledged {low}, at most {high}")
    for shared_key, replies in finals.items():
        if len(replies) != 1:
            result.wrong.append(f"{shared_key.decode()}: {b' here, '.join(sorted(replies)).decode()} there")
    judgement = result.history.judge()
    result.undecided = len(judgement.undecided)
    if not judgement.sound:
        result.wrong.append(result.history.explain(judgement))


def _now_us() -> int:
    return int(trio.current_time() * 1e6)


# ------------------------------------------------------------------------------------------------------------- the word


def as_table(result: KillResult) -> str:
    """Return the result as text."""
    options = result.options
    columns = [Column("site", right=False), Column("kills\nlived through")]
    for kind in KINDS:
        columns += [Column(f"{kind} keys\ngap before"), Column("gap in a kill\nmedian"), Column("\nlongest")]
    columns.append(Column("commands\nanswered"))
    rows = []
    for site in result.sites:
        cells = [site, str(len(result.gaps_us(site, OWN)))]
        for kind in KINDS:
            gaps = result.gaps_us(site, kind)
            cells += [ms(result.quiet_gap_us(site, kind)), ms(_middle(gaps)), ms(gaps[-1] if gaps else None)]
        cells.append(str(sum(len(result.acks_us.get((site, kind), ())) for kind in KINDS)))
        rows.append(cells)
    counts = result.history.counts()
    back = sorted(each.ready_us - each.restarted_us for each in result.rounds)
    increments = sum(counter.acknowledged for counter in result.counters.values())
    unknown = counts[Outcome.UNKNOWN] + sum(counter.unknown for counter in result.counters.values())
    lines = [
        f"kill -9 of {options.victims} on {options.where} ({options.protocol}), every {options.every_s:g} s for"
        f" {options.seconds:g} s: {len(result.rounds)} kills; a gap is the longest time without an answer, in ms",
        "",
        render(columns, rows),
        "",
        f"back and answering: median {ms(_middle(back))}, longest {ms(back[-1] if back else None)} after a restart",
        f"{counts[Outcome.DONE]} commands on shared keys and {increments} increments acknowledged, {unknown} unknown",
        *result.wrong,
        f"nothing acknowledged is lost, replicas are equal, histories linearizable: {'NO' if result.wrong else 'yes'}"
        + (f" ({result.undecided} keys were too contended to check)" if result.undecided else ""),
    ]
    return "\n".join(lines)


def _middle(ascending: Sequence[int]) -> int | None:
    return ascending[len(ascending) // 2] if ascending else None


def to_json(result: KillResult) -> dict[str, Any]:
    """Return the result as plain values."""
    sites = {
        site: {
            kind: {"before_us": result.quiet_gap_us(site, kind), "in_kills_us": result.gaps_us(site, kind)}
            for kind in KINDS
        }
        for site in result.sites
    }
    outcomes = {outcome.value: count for outcome, count in result.history.counts().items()}
    return {
        "options": asdict(result.options),
        "rounds": [round_._asdict() for round_ in result.rounds],
        "gaps": sites,
        "shared": outcomes,
        "own": {key: asdict(counter) for key, counter in result.counters.items()},
        "undecided": result.undecided,
        "wrong": result.wrong,
    }


@click.command()
@flags_of(KillOptions)
def kill(**chosen: Any) -> KillOptions:
    """Kill replicas with -9 under load: measure the gaps at the other sites, and check that nothing is lost.

    \b
    Examples: python -m tests.benchmarks kill --matrix gryff5 --victims OR
              python -m tests.benchmarks kill --victims 2 --every 6 --seconds 60
              python -m tests.benchmarks kill --protocol raft --victims leader --every 3 --seconds 60
    """
    return KillOptions(**chosen)


EXPERIMENT: Final = Experiment("kill", kill, run_kill, as_table, to_json)
