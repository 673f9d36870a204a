"""The counters of a replica, fed from the engine's turns, as a dict and as Prometheus text.

`reset` restarts all counters, to measure an interval. A Prometheus server takes that for a restart of the replica.

To add a metric:

1. Count it in the part where it happens, and return it from that part's `status`, such as `Checkpoints.status`.
2. `node/health/status.py` assembles the status. Groups such as `checkpoints` pass through whole, and another field
   needs a line there. `peers` has only voters: the learners are in `Roster.learners`.
3. Add a row to its group's table here, and to docs/reference/status.md. A test fails until you do.
4. `epaxos status` and `epaxos health` must read it with a default, since a replica of the previous release lacks it.

An event is a call of `Log.event` in the node, or a `Note` with `is_urgent` in the engine, with a stable name. It is a
warning unless `node/observe/levels.py` lists it. It needs a row on the same page.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from epaxos.command import HEADER
from epaxos.engine.turn import Turn
from epaxos.errors import Rejected
from epaxos.node.observe.histogram import Histogram
from epaxos.packing import count_commands, count_touching, key_hash
from epaxos.protocols.interface import Note

if TYPE_CHECKING:
    from epaxos.node.observe.exposition import Family

PATHS: Final[Mapping[str, str]] = {"fast_commit": "fast", "slow_commit": "slow", "commit": "log"}
"""The path of a committed batch, by the name of the protocol's note about it. A protocol with a leader has one path."""

UNKNOWN: Final = "unknown"
"""The reason under which `failed` counts the commands with the outcome `Unknown`."""

BUCKETS_US: Final = tuple(base * 10**power for power in range(2, 7) for base in (1, 2, 5))
"""The upper bounds of the Prometheus buckets: 0.1 ms to 5 s. They are coarse, so a dashboard only estimates latencies.
The latencies of the status and of `epaxos top` are exact to 1 %."""


def fast_share(paths: Mapping[str, int]) -> float | None:
    """Return the share of commands that took the fast path, or None if none had the choice."""
    chose = paths["fast"] + paths["slow"]
    return paths["fast"] / chose if chose else None


class Metrics:
    """Counters and histograms of one replica."""

    def __init__(self, secret: bytes, watched: Sequence[str] = ()) -> None:
        """`watched` are the keys whose commands are counted by name. `secret` keys their hashes."""
        self._watched = {key: key_hash(secret, key.encode()) for key in watched}
        self.commit_us = Histogram()
        """The latencies of this replica's commands, from submission to decision."""
        self.execute_us = Histogram()
        """The latencies of this replica's commands, from submission to reply."""
        self.sccs = Histogram()
        """The number of batches in each SCC that executed here, whichever replicas proposed them."""
        self.pause_us_max = 0
        """The longest turn in which the state was copied for a snapshot."""
        self.resets = 0
        self.reset()

    def paused(self, us: int) -> None:
        """Record the duration of a turn in which the state was copied for a snapshot."""
        self.pause_us_max = max(self.pause_us_max, us)

    def reset(self) -> None:
        """Start all counters again."""
        self.resets += 1
        self.commit_us.reset()
        self.execute_us.reset()
        self.sccs.reset()
        self.commands = dict.fromkeys(PATHS.values(), 0)
        """This replica's committed commands, by path."""
        self.failed = dict.fromkeys((*sorted(Rejected.REASONS), UNKNOWN), 0)
        """This replica's commands without a result, by reason. All begin at 0, or Prometheus would miss the first
        increase."""
        self.watched = {key: dict.fromkeys(PATHS.values(), 0) for key in self._watched}
        """This replica's committed commands that touch a watched key, by path."""
        self.events: Counter[str] = Counter()
        """The protocol's notes, by name."""

    def observe(self, turn: Turn) -> None:
        """Count what happened in a turn."""
        for us, count in turn.commits:
            self.commit_us.record(us, count)
        for us, count in turn.executions:
            self.execute_us.record(us, count)
        if turn.scc_sizes:
            alone = turn.scc_sizes.count(1)
            self.sccs.record(1, alone)
            if alone < len(turn.scc_sizes):
                for size in turn.scc_sizes:
                    self.sccs.record(size, size > 1)
        for note in turn.notes:
            self._note(note)

    def _note(self, note: Note) -> None:
        self.events[note.event] += 1
        path = PATHS.get(note.event)
        if path is not None and note.batch is not None:
            data = note.batch.data
            self.commands[path] += count_commands(data, HEADER.size)
            for key, hash_ in self._watched.items():
                self.watched[key][path] += count_touching(data, hash_, HEADER.size)

    def status(self) -> dict[str, Any]:
        """Return the counters, JSON-able."""
        return {
            "commit_us": _summary(self.commit_us),
            "execute_us": _summary(self.execute_us),
            "groups": {**_summary(self.sccs), "max": self.sccs.high},
            "commands": dict(self.commands),
            "failed": dict(self.failed),
            "watched": {key: dict(paths) for key, paths in self.watched.items()},
        }

    def prometheus(self, status: Mapping[str, Any]) -> str:
        """Return all metrics in Prometheus's text format. `status` is the result of `Replica.status`."""
        from epaxos.node.observe.exposition import text

        return text(self._families(status))

    def _families(self, status: Mapping[str, Any]) -> Iterator[Family]:
        peers: Mapping[str, Mapping[str, Any]] = status["peers"]
        disk: Mapping[str, int] = status["disk"]
        yield from _replica_families(status)
        yield from _lease_families(status["local_reads"])
        yield _family(
            "epaxos_commands_total",
            "counter",
            "own commands committed, by path",
            [({"path": path}, count) for path, count in self.commands.items()],
        )
        yield _family(
            "epaxos_failed_commands_total",
            "counter",
            "own commands that were rejected or whose outcome is unknown, by reason",
            [({"reason": reason}, count) for reason, count in self.failed.items()],
        )
        yield _family(
            "epaxos_watched_commands_total",
            "counter",
            "own commands that touch a watched key, by path",
            [({"key": k, "path": path}, n) for k, paths in status["watched"].items() for path, n in paths.items()],
        )
        yield _family(
            "epaxos_executed_groups_total",
            "counter",
            "strongly connected components executed",
            [({}, self.sccs.count)],
        )
        yield _family(
            "epaxos_largest_group_batches",
            "gauge",
            "batches in the largest strongly connected component",
            [({}, self.sccs.high)],
        )
        yield _family(
            "epaxos_events_total",
            "counter",
            "events of the protocol",
            [({"event": e}, c) for e, c in self.events.items()],
        )
        yield _family(
            "epaxos_log_dropped_lines_total",
            "counter",
            "log lines dropped because nothing read them in time",
            [({}, status["log"]["dropped"])],
        )
        yield _histogram("epaxos_commit_seconds", "from submission to decision", self.commit_us)
        yield _histogram("epaxos_execute_seconds", "from submission to reply", self.execute_us)
        for name, kind, about, key, scale in _PEER:
            samples = [({"peer": peer}, link[key]) for peer, link in peers.items() if link[key] is not None]
            yield _family(name, kind, about, [(labels, _scaled(value, scale)) for labels, value in samples])
        for name, kind, about, key, scale in _CHECKPOINTS:
            yield _family(name, kind, about, [({}, _scaled(status["checkpoints"][key], scale))])
        for key, about in _MEMORY.items():
            yield _family(f"epaxos_memory_{key}", "gauge", about, [({}, status["memory"][key])])
        for name, kind, about, key, scale in _DISK:
            yield _family(name, kind, about, [({}, _scaled(disk[key], scale))])


def _replica_families(status: Mapping[str, Any]) -> Iterator[Family]:
    """Yield the identity, the health and the progress of a replica."""
    info = {key: status[key] for key in ("name", "protocol", "compiled")}
    yield _family("epaxos_info", "gauge", "name, protocol and build of this replica", [(info, 1)])
    yield _family("epaxos_incarnation", "gauge", "starts of this replica on its disk", [({}, status["incarnation"])])
    yield _family("epaxos_up_seconds", "gauge", "time since the start", [({}, status["up_s"])])
    yield _family("epaxos_quorum", "gauge", "1 if this replica is connected to a majority", [({}, status["quorum"])])
    yield readiness_family(status["ready"])
    checkpoints, scrub = status["checkpoints"], status.get("scrub") or {"failure": "", "repaired": 0}
    yield _family("epaxos_data_repaired_total", "counter", "repaired records", [({}, scrub["repaired"])])
    for name, about, found in (
        ("epaxos_states_differ", "1 if the state differs from another voter's", checkpoints["differs_from"]),
        ("epaxos_snapshot_failed", "1 if the last snapshot failed", checkpoints["snapshot_failure"]),
        ("epaxos_settings_differ", "1 if a shared setting differs from a peer's", status["settings_differ"]),
        ("epaxos_data_damaged", "1 if a stored record was found damaged", status["damage"]),
        ("epaxos_directory_failed", "1 if the data directory is gone or unwritable", status.get("directory_failure")),
        ("epaxos_scrub_failed", "1 if the last scrub could not read the disk", scrub["failure"]),
        ("epaxos_reload_failed", "1 if the last reload of the configuration was refused", status["reload_failed"]),
        ("epaxos_reload_needed", "1 if the users or passwords of the file are not in use", status["reload_needed"]),
    ):
        yield _family(name, "gauge", about, [({}, bool(found))])
    yield _family(
        "epaxos_cluster_version",
        "gauge",
        "the cluster version: which features all replicas know",
        [({}, status["cluster_version"])],
    )
    yield _family(
        "epaxos_newest_cluster_version",
        "gauge",
        "the highest cluster version that this release knows",
        [({}, status["newest_version"])],
    )
    about = "the time of the state in the newest complete backup from this replica since its start, or 0"
    yield _family("epaxos_backup_timestamp_seconds", "gauge", about, [({}, status["backup_at_s"])])
    for name, kind, about, key in _CLIENTS if "clients" in status else ():
        yield _family(name, kind, about, [({}, status["clients"][key])])
    for key, about in _OBJECT.items() if status.get("object") else ():
        yield _family(f"epaxos_object_{key}", "gauge", about, [({}, status["object"][key])])
    if tls := status.get("tls"):
        about = "when the certificate or a CA of its chain expires"
        yield _family("epaxos_tls_expiry_timestamp_seconds", "gauge", about, [({}, tls["expires_at_s"])])
        about = "from when the renewal of that certificate or CA is overdue"
        yield _family("epaxos_tls_renewal_timestamp_seconds", "gauge", about, [({}, tls["renew_at_s"])])
        about = "1 if the changed certificates are unusable"
        yield _family("epaxos_tls_reload_failed", "gauge", about, [({}, bool(tls["reload_error"]))])
    if status["clock_ahead_us"] is not None:
        yield _family(
            "epaxos_clock_ahead_seconds",
            "gauge",
            "how far the clock of this replica is ahead of those of most replicas",
            [({}, status["clock_ahead_us"] / 1e6)],
        )
    yield _family("epaxos_executed_commands_total", "counter", "commands executed here", [({}, status["executed"])])
    yield _family(
        "epaxos_unlogged_reads_total", "counter", "reads run without the log", [({}, status["unlogged_reads"])]
    )
    yield _family(
        "epaxos_behind_instances", "gauge", "instances decided and not yet executed", [({}, status["behind"])]
    )
    yield _family("epaxos_in_flight_batches", "gauge", "own undecided batches", [({}, status["in_flight"])])


def _lease_families(leases: Mapping[str, Any] | None) -> Iterator[Family]:
    """Yield the figures of local reads, or none without a lease table."""
    if leases is None:
        return
    about = "1 for the state of this replica's read lease"
    yield _family("epaxos_lease_state", "gauge", about, [({"state": leases["state"]}, 1)])
    revoked = [({"holder": holder, "cause": cause}, 1) for holder, cause in leases["revoked"].items()]
    yield _family("epaxos_lease_revoked", "gauge", "1 for each leaseholder that writes do not wait for", revoked)
    for name, kind, about, key in _LEASES:
        yield _family(name, kind, about, [({}, leases[key])])


_LEASES: Final = (
    ("epaxos_held_reads_total", "counter", "reads of keys whose prefix this replica holds", "held_reads"),
    ("epaxos_local_reads_total", "counter", "reads answered at once under a read lease", "local_reads"),
    ("epaxos_lease_waiting_writes", "gauge", "decided batches that wait for leaseholders", "waiting_writes"),
    ("epaxos_lease_dirty_keys", "gauge", "held keys with a write in flight", "dirty_keys"),
)
"""Name, type, help, and key in the status of local reads."""

_CLIENTS: Final = (
    ("epaxos_clients", "gauge", "open connections of clients", "connected"),
    ("epaxos_clients_max", "gauge", "limits.connections, or fewer if open files are short", "max"),
    ("epaxos_clients_refused_total", "counter", "connections that were refused at that limit", "refused"),
    ("epaxos_clients_evicted_total", "counter", "connections that were closed for the memory they held", "evicted"),
)
"""Name, type, help, and key in the status of the clients."""

_OBJECT: Final = {
    "requests": "requests whose outcomes are kept",
    "tasks": "tasks and timers that are not finished",
    "due_tasks": "tasks that wait for a worker",
    "failing_tasks": "open tasks of which an attempt has failed",
}
"""Key in the status of a replicated object -> help."""

_MEMORY: Final = {
    "used_bytes": "memory that counts against the limit",
    "max_bytes": "the memory limit, or 0 without one",
    "shortage": "1 if the memory is nearly full, 2 if writes are refused",
}
"""Key in the status of the memory -> help."""

_CHECKPOINTS: Final = (
    ("epaxos_checkpoint", "gauge", "number of the last checkpoint that executed here", "executed", 1),
    ("epaxos_checkpoint_everywhere", "gauge", "the last checkpoint that all replicas hold", "kept_everywhere", 1),
    ("epaxos_snapshot_bytes", "gauge", "size of the snapshot on disk", "snapshot_bytes", 1),
    ("epaxos_snapshot_pause_max_seconds", "gauge", "the longest pause for a snapshot", "pause_us_max", 1e-6),
)
"""Name, type, help, key in the status of the checkpoints, and the unit in seconds."""

_PEER: Final = (
    ("epaxos_peer_up", "gauge", "1 if the link to the peer works in both directions", "up", 1),
    ("epaxos_peer_rtt_seconds", "gauge", "the newest round trip to the peer", "rtt_us", 1e-6),
    ("epaxos_peer_queue_bytes", "gauge", "bytes waiting for the link to the peer", "queue_bytes", 1),
    ("epaxos_peer_sent_bytes_total", "counter", "bytes handed to the link to the peer", "sent_bytes", 1),
    ("epaxos_peer_copied_bytes_total", "counter", "bytes repeated since the link loses packets", "copied_bytes", 1),
    ("epaxos_peer_dropped_frames_total", "counter", "frames for the peer that were dropped", "dropped", 1),
)
"""Name, type, help, key in the status of a peer, and the unit in seconds."""

_DISK: Final = (
    ("epaxos_disk_syncs_total", "counter", "syncs of the disk", "syncs", 1),
    ("epaxos_disk_records_total", "counter", "records written and deleted", "records", 1),
    ("epaxos_disk_bytes_total", "counter", "bytes of the records written", "bytes", 1),
    ("epaxos_disk_sync_max_seconds", "gauge", "the longest sync", "sync_us_max", 1e-6),
    ("epaxos_disk_used_bytes", "gauge", "size of the records", "used_bytes", 1),
    ("epaxos_disk_max_bytes", "gauge", "limits.map_bytes", "max_bytes", 1),
    ("epaxos_disk_left_bytes", "gauge", "free space on disk, or below limits.map_bytes if less", "left_bytes", 1),
    ("epaxos_disk_shortage", "gauge", "1 if the disk is nearly full, 2 if writes are refused", "shortage", 1),
)
"""Name, type, help, key in the status of the disk, and the unit in seconds."""


def _scaled(value: float, scale: float) -> float:
    return round(value * scale, 6) if scale != 1 else value


def _summary(histogram: Histogram) -> dict[str, int]:
    p50, p99 = histogram.percentiles((50, 99))
    return {"count": histogram.count, "p50": p50, "p99": p99}


def readiness_family(is_ready: bool) -> Family:
    """Return the only metric that a starting replica has."""
    return _family("epaxos_ready", "gauge", "1 if this replica can serve commands", [({}, is_ready)])


def _family(name: str, kind: str, about: str, samples: Iterable[tuple[Mapping[str, object], float]]) -> Family:
    return name, kind, about, [("", labels, value) for labels, value in samples]


def _histogram(name: str, about: str, histogram: Histogram) -> Family:
    counts = {**{f"{us / 1e6:g}": histogram.at_most(us) for us in BUCKETS_US}, "+Inf": histogram.count}
    buckets = [("_bucket", {"le": bound}, count) for bound, count in counts.items()]
    return name, "histogram", about, [*buckets, ("_sum", {}, histogram.total / 1e6), ("_count", {}, histogram.count)]
