"""Assembles the status of a running replica, for `Replica.status`. `docs/reference/status.md` explains every field."""

from pathlib import Path
from typing import Any, cast

import trio

from epaxos._version import VERSION
from epaxos.engine.space import advice
from epaxos.machines.interface import DescribedMachine
from epaxos.net.address import Address
from epaxos.net.tcp import is_loopback
from epaxos.node.driver import Driver
from epaxos.node.membership.role import VOTER
from epaxos.protocols.interface import Now
from epaxos.runtime import accel, system
from epaxos.runtime.clock import wall_us


def status_of(driver: Driver) -> dict[str, Any]:
    """Return the fields that `epaxos status --json` shows."""
    engine = driver.engine.status()
    disk = driver.store.counters
    why_not = driver.readiness.why_not()
    members = driver.membership.describe()
    time_ms = driver.cluster_time_ms() or wall_us() // 1000
    checkpoints = {**driver.engine.snapshots.status(), "pause_us_max": driver.metrics.pause_us_max}
    # A voter reports a missing machine as a defect, so it omits the failed snapshots that follow from it. A read
    # replica may be meant to have no machine, so it reports only the failed snapshots.
    if missing := driver.membership.is_voter and driver.missing_machine:
        checkpoints["snapshot_failure"] = ""
    return {
        "name": driver.name,
        "protocol": members["protocol"],
        "epoch": driver.engine.epoch,
        "role": driver.membership.role,
        "voters": [[row["name"], row["client"]] for row in members["members"] if row["role"] == VOTER],
        "cluster_id": members["cluster_id"],
        "incarnation": driver.incarnation,
        "up_s": round(trio.current_time() - driver.started_s, 1),
        **{key: engine[key] for key in ("executed", "behind", "in_flight", "pending", "sessions")},
        "unlogged_reads": cast(int, engine["unlogged_reads"]) + getattr(driver.hosted, "reads_between_turns", 0),
        "release": VERSION,
        "cluster_version": engine["cluster_version"],
        "newest_version": driver.rollback_check.version.newest,
        "clock_ahead_us": engine["clock_ahead_us"],
        "state_age_ms": driver.engine.state_age_ms(Now(driver.now_us(), wall_us())),
        "checkpoints": checkpoints,
        "history": _history(driver),
        "local_reads": driver.engine.local_reads.status(),
        "quorum": driver.readiness.has_quorum,
        "ready": not why_not,
        "sends_calls_on": driver.readiness.out_of_force is not None,
        "not_ready_reason": why_not,
        "not_ready_s": driver.readiness.not_ready_s if why_not else 0,
        "settings_differ": driver.membership.settings_differ(),
        "limits": {name: getattr(driver.config.limits, name) for name in ("key_bytes", "value_bytes", "sessions")},
        **driver.findings.status(),
        "unsafe_disk": _unsafe_disk(driver, members["members"]),
        "runtime": driver.machine.runtime if isinstance(driver.machine, DescribedMachine) else "",
        "object": driver.machine.counts(time_ms) if isinstance(driver.machine, DescribedMachine) else None,
        "machine_version": driver.engine.applied.sessions.machine_version,
        "own_machine_version": 1,
        "switch_awaits": [],
        **({} if driver.rollout is None else driver.rollout.status()),
        "code_defects": [
            *([missing] if missing else ()),
            *(() if driver.rollout is None else driver.rollout.defects),
            *driver.host_check.defects,
            *(driver.machine.defects if isinstance(driver.machine, DescribedMachine) else ()),
        ],
        "peers": driver.links.status(),
        **driver.metrics.status(),
        "recent": driver.recent.status(),
        "detail": engine["protocol"],
        "disk": {
            "syncs": disk.syncs,
            "records": disk.records,
            "bytes": disk.stored_bytes,
            "sync_us_max": disk.max_sync_us,
            "used_bytes": driver.store.used_bytes,
            "max_bytes": driver.store.max_bytes,
            "left_bytes": min(driver.store.free_space[:2]),
            "shortage": int(driver.pressure),
            "advice": advice(driver.store.free_space) if driver.pressure else "",
        },
        "memory": driver.memory.status(),
        "backup_at_s": driver.exports.done_at_s,
        "tls": driver.tls.status(),
        **driver.exposure.status(),
        "log": {"dropped": driver.log.dropped},
        "compiled": accel.summary(),
    }


def _unsafe_disk(driver: Driver, members: list[dict[str, Any]]) -> str:
    """Return how the file system of the data directory can lose data, or an empty text.

    A cluster on one host is taken for a test, which may well use tmpfs.
    """
    kind = system.unsafe_file_system(Path(driver.scratch)) if driver.scratch else ""  # it is the data directory
    remedy = "stop it, and move the directory to a local disk"
    if kind == system.NFS:
        return f"its data directory is on NFS, where a lost lock lets two processes corrupt it: {remedy}"
    if kind == system.TMPFS:
        hosts = {Address.parse(each["peer"]).host for each in members if each["peer"]}
        if len(hosts) > 1 and not all(map(is_loopback, hosts)):
            return f"its data directory is on tmpfs, so a reboot or a power cut loses it: {remedy}"
    return ""


def _history(driver: Driver) -> dict[str, Any] | None:
    history = driver.engine.applied.history
    if not driver.engine.snapshots.hands_on_history:
        return None
    warning = history.shortage if driver.engine.snapshots.is_archive else ""
    cause = history.loss.name.lower() if warning else ""
    return {"first": history.trusted_from, "bytes": history.size_bytes, "warning": warning, "cause": cause}


def members_of(driver: Driver) -> dict[str, Any]:
    """Return the fields of `Replica.members`."""
    job = driver.changes.active
    membership = driver.membership
    return {
        "cluster": driver.config.cluster,
        **membership.describe(),
        "change": "" if job is None else f"{job.change}: {job.text}",
        "local_reads": driver.engine.local_reads.status(),
        "not_serving_reason": membership.why_not_serving(),
    }
