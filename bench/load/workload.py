"""The workload of a cell, and its schedule at all sites. Every back end runs this same schedule.

A schedule first writes the keys that will be read, then warms up, then runs one seed after the other without a pause.
Time 0 is the start of the first seed. Earlier commands are not measured.
"""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from random import Random
from typing import Any, Final

from epaxos.bench.load import ycsb
from epaxos.bench.load.schedule import Arrival, Kind, Shape, draw, zipf_ranks
from epaxos.errors import ConfigError

HOT_KEY: Final = "hot"
KEYS_MAX: Final = 100
COMMAND_BYTES_MAX: Final = 1_000_000
"""The keys and values of one command. etcd takes little more."""
COMMANDS_MAX: Final = 5_000_000
"""Of all sites in one cell. The schedule is held in memory."""
_FILL_BYTES: Final = 100_000
_FILL_EVERY_US: Final = 50_000
_LANES_MAX: Final = 200

_RECORDS: Final = {"zipf": ycsb.EXPONENT, "scrambled": True, "value_bytes": 1_000}
YCSB: Final[dict[str, dict[str, Any]]] = {
    "ycsb-a": _RECORDS | {"read_share": 0.5},
    "ycsb-b": _RECORDS | {"read_share": 0.95},
    "ycsb-c": _RECORDS | {"read_share": 1.0},
    "ycsb-d": _RECORDS | {"read_share": 0.95, "latest": True, "scrambled": False},
    "ycsb-f": _RECORDS | {"read_share": 0.5, "read_first": True},
}
"""The fields of `CellLoad` for YCSB's core workloads. E needs range scans, which the store does not have."""

Schedule = dict[str, list[list[Arrival]]]
"""Site -> the commands of each of its clients."""


@dataclass(frozen=True, kw_only=True)
class CellLoad:
    """The load of every site. `Shape` explains the fields that it shares. Raises ConfigError for impossible values."""

    seconds: float
    """The measured time of each seed."""
    warmup_seconds: float = 3.0
    clients: int = 10
    rate_per_s: float = 2.5
    name: str = ""
    """A key of `YCSB`, or the name of a trace, if the load is one of those."""
    hot_share: float = 0.02
    zipf: float | None = None
    zipf_keys: int = 10_000
    scrambled: bool = False
    read_share: float = 0.0
    read_first: bool = False
    latest: bool = False
    """True if writes insert new keys, and the Zipf ranks of reads count back from the newest one."""
    value_bytes: int = 16
    keys: int = 1
    seed: int = 1
    seeds: int = 1
    burst: int = 1
    """The factor of the rate in the first second of each seed."""
    connection: str | None = None
    """`ordered` or `unordered` if all clients of a site share one connection. Only virtual time has that."""

    def __post_init__(self) -> None:
        try:
            self.shape(self.seconds)
            self.shape(self.warmup_seconds)
        except ValueError as error:
            raise ConfigError(f"this load cannot be drawn: {error}") from error
        if self.keys * self.value_bytes > COMMAND_BYTES_MAX:
            raise ConfigError(f"a command has at most {COMMAND_BYTES_MAX:,} bytes: lower --keys or --value-bytes")

    def __str__(self) -> str:
        parts = [f"{100 * self.hot_share:g} % conflicts"]
        if self.zipf is not None:
            keys = f"{'the newest ' * self.latest}{self.zipf_keys:,} keys"
            parts = [f"{'scrambled ' * self.scrambled}Zipf {self.zipf:g} over {keys}"]
        parts += [f"{100 * self.read_share:g} % reads", *["each write after a read"] * self.read_first]
        parts += [f"values of {self.value_bytes:,} bytes", *[f"{self.keys} keys a command"] * (self.keys > 1)]
        parts += [f"{self.burst} times the rate in the first second of each seed"] * (self.burst > 1)
        parts += [f"one {self.connection} connection a site"] * bool(self.connection)
        return ", ".join(parts)

    @property
    def kinds(self) -> Mapping[str, Counter[Kind]]:
        """Site -> its number of commands of each kind. Empty if all sites have the same mix."""
        return {}

    def hot_share_at(self, site: str) -> float:
        """Return the share of a site's writes that are on a hot key."""
        return self.hot_share

    @property
    def seed_us(self) -> int:
        """The measured time of each seed."""
        return round(self.seconds * 1e6)

    @property
    def _warmup_us(self) -> int:
        return round(self.warmup_seconds * 1e6)

    def shape(self, seconds: float | None = None) -> Shape:
        """Return the load of each site for a time, by default that of all seeds."""
        busiest_second = abs(self.rate_per_s) * self.burst * (1 + self.read_first)
        return Shape(
            clients=self.clients,
            rate_per_s=self.rate_per_s,
            duration_s=self.seconds * self.seeds if seconds is None else seconds,
            hot_share=self.hot_share,
            hot_key=HOT_KEY.encode(),
            zipf=self.zipf,
            zipf_keys=self.zipf_keys,
            scrambled=self.scrambled,
            read_share=self.read_share,
            read_first=self.read_first,
            value_bytes=self.value_bytes,
            keys=self.keys,
            lanes=math.ceil(min(_LANES_MAX, 4 + busiest_second)),
        )

    def offered_per_s(self, sites: Collection[str], shares: Mapping[str, float]) -> float:
        """Return the mean rate of these sites together, in the `schedule` of the same arguments."""
        return sum(self._at(site, sites, shares).shape(self.seconds).commands for site in sites) / self.seconds

    def check(self, sites: int) -> None:
        """Raise ConfigError if the schedule for this number of sites is too long."""
        seconds = (self.seconds + self.burst - 1) * self.seeds + self.warmup_seconds
        if sites * self.clients * self.rate_per_s * seconds > COMMANDS_MAX:
            raise ConfigError(f"a cell has at most {COMMANDS_MAX:,} commands: lower --rate, --seconds or --seeds")

    def schedule(self, sites: Sequence[str], shares: Mapping[str, float] | None = None) -> Schedule:
        """Return the commands of all sites. The result depends only on the load and on the arguments.

        With `shares`, the sites together offer as much as without, and each has its share of that and of the clients.
        """
        self.check(len(sites))
        plans = {site: self._at(site, sites, shares)._plan(site) for site in sites}
        if self.latest:
            self._read_latest(plans)
        if self.read_share or self.read_first:
            self._fill(plans, until_us=-self._warmup_us)
        return plans

    def split(self, plans: Schedule) -> tuple[Schedule, Schedule]:
        """Return the writes that create the keys for reads, as a schedule that ends at time 0, and all other commands.

        Those writes are a burst. On a narrow or lossy link they would still be queued when the measurement begins.
        """
        fill: Schedule = {site: [] for site in plans}
        rest: Schedule = {site: [] for site in plans}
        for site, plan in plans.items():
            for client in plan:
                at = bisect_left(client, -self._warmup_us, key=attrgetter("at_us"))
                if at:
                    fill[site].append([each._replace(at_us=each.at_us + self._warmup_us) for each in client[:at]])
                rest[site].append(client[at:])
        return fill, rest

    def _at(self, site: str, sites: Collection[str], shares: Mapping[str, float] | None) -> CellLoad:
        """Return the load of one site. With `shares`, its clients are more or fewer, and keep about their rate."""
        if not shares:
            return self
        factor = len(sites) * shares[site]
        clients = max(1, round(self.clients * factor))
        return replace(self, clients=clients, rate_per_s=self.rate_per_s * self.clients * factor / clients)

    def _plan(self, site: str) -> list[list[Arrival]]:
        parts = [(-self._warmup_us, self.shape(self.warmup_seconds), f"{self.seed}/warm-up")]
        for at in range(self.seeds):
            parts.append((at * self.seed_us, self.shape(self.seconds), str(self.seed + at)))
            if self.burst > 1:
                more = replace(self.shape(1), rate_per_s=self.rate_per_s * (self.burst - 1))
                parts.append((at * self.seed_us, more, f"{self.seed + at}/burst"))
        plan: list[list[Arrival]] = [[] for _ in range(self.clients)]
        for from_us, shape, seed in parts:
            for client, drawn in zip(plan, draw(shape, site, seed), strict=True):
                client += [each._replace(at_us=from_us + each.at_us) for each in drawn]
                client.sort(key=lambda each: each.at_us)
        return plan

    def _read_latest(self, plans: Schedule) -> None:
        rng, records, shape = Random(f"{self.seed}/latest"), self.zipf_keys, self.shape()
        for _, site, client, at in _in_order(plans):
            arrival = plans[site][client][at]
            if arrival.kind is Kind.READ:
                ranks = zipf_ranks(shape, rng, self.keys)
            else:
                records, ranks = records + self.keys, list(range(self.keys))
            key, *more = (b"record:%d" % (records - rank) for rank in ranks)
            plans[site][client][at] = arrival._replace(key=key, more=tuple(more))

    def _fill(self, plans: Schedule, until_us: int) -> None:
        """Add writes of the keys that would otherwise be read before they exist."""
        seen: set[bytes] = set()
        absent: dict[str, list[bytes]] = {site: [] for site in plans}
        for _, site, client, at in _in_order(plans):
            arrival = plans[site][client][at]
            if arrival.kind is not Kind.WRITE:
                absent[site] += [key for key in arrival.keys if key not in seen]
            seen.update(arrival.keys)
        size = max(1, min(KEYS_MAX, _FILL_BYTES // self.value_bytes))
        for site, keys in absent.items():
            for number, at in enumerate(range(0, len(keys), size), 1):
                fill = Arrival(until_us - number * _FILL_EVERY_US, keys[at], False, tuple(keys[at + 1 : at + size]))
                plans[site][number % len(plans[site])].insert(0, fill)


def _in_order(plans: Schedule) -> list[tuple[int, str, int, int]]:
    """Return (time, site, client, position) of all commands, the earliest first."""
    return sorted(
        (arrival.at_us, site, client, at)
        for site, plan in plans.items()
        for client, arrivals in enumerate(plan)
        for at, arrival in enumerate(arrivals)
    )


def lead_us(plans: Schedule) -> int:
    """Return the time from the first command to the start of the measurement."""
    return max(0, -min(client[0].at_us for plan in plans.values() for client in plan))
