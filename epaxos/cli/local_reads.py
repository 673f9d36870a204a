"""`epaxos local-reads`: show the lease table with the state of each leaseholder, or have a voter change it."""

from collections.abc import Iterator
from typing import Any, Final

from epaxos.cli import members
from epaxos.cli.status import gather
from epaxos.node.config import Config
from epaxos.node.membership.change import TIMEOUT_S, ChangeRequest
from epaxos.node.membership.lease_change import LeaseChange, shown
from epaxos.node.observe.health import Status, lease_state, lease_troubles, local_share, newest
from epaxos.runtime.terminal.columns import ABSENT, Column, percent, render
from epaxos.runtime.terminal.console import Console

CLOCKS: Final = (
    "reads of these keys now depend on the rates of clocks. A holder in a virtual machine that is paused or migrated "
    "can serve stale reads, unless its --clock-device is that of ptp_kvm"
)


async def show(config: Config, console: Console) -> None:
    """Print the prefixes, and a row for each replica. Raises Rejected if no replica answers."""
    await _print(config, await members.find(config), console)


async def change(config: Config, wanted: LeaseChange, dry_run: bool, console: Console) -> None:
    """Carry out a change, and print the new table. Raises as `members.change`."""
    request = ChangeRequest(leases=wanted)
    if patterns := [shown(prefix) for prefix in wanted.add if prefix.endswith(b"*")]:
        console.warn(f"a prefix is no pattern: {patterns[0]!r} covers only keys that have the `*` too")
    if warning := wanted.warning(config.limits.request_timeout_ms):
        console.warn(warning)
    if dry_run:
        await members.try_out(config, request, TIMEOUT_S, console)
        text = f"The change would be made ({request}). Nothing was changed."
        console.result({"dry_run": True, "change": str(request)}, text)
        return
    _, after = await members.carry_out(config, request, TIMEOUT_S, console)
    await _print(config, after, console)
    if wanted.add:
        console.warn(CLOCKS)


async def _print(config: Config, view: members.View, console: Console) -> None:
    leases = view.said.get("local_reads")
    if leases is None:
        text = "No prefix is read locally. `epaxos local-reads add PREFIX` declares one."
        console.result({"lease_ms": None, "prefixes": [], "replicas": []}, text)
        return
    found = await gather(config, None)
    voters = [each for each in found if each["name"] in view.voters]
    replicas = [_replica(each, found) for each in voters]
    prefixes = [
        [repr(row["prefix"]), "every voter" if row["all_voters"] else " ".join(row["holders"]) or "none is a voter"]
        for row in leases["prefixes"]
    ]
    rows = [
        [row["name"], row["state"], *(_count(row[key]) for key in ("held_reads", "local_reads")), percent(row["share"])]
        for row in replicas
    ]
    columns = [Column("replica", False), Column("lease", False), Column("reads"), Column("local"), Column("share")]
    lines = [
        render([Column("prefix", False), Column("holders", False)], prefixes),
        "",
        render(columns, rows),
        f"A lease lasts {leases['lease_ms']} ms.",
        *(f"{each['name']}: {trouble}" for each in voters for trouble in lease_troubles(each, found)),
    ]
    result = {"lease_ms": leases["lease_ms"], "prefixes": leases["prefixes"], "replicas": replicas}
    console.result(result, "\n".join(lines))
    for overlap in _overlaps(leases["prefixes"]):
        console.warn(overlap)


def _overlaps(rows: list[dict[str, Any]]) -> Iterator[str]:
    """Yield a warning for each prefix whose keys have more holders than its row names, because of a shorter prefix."""
    for row in rows:
        for shorter in (each for each in rows if row["prefix"].startswith(each["prefix"])):
            if more := [name for name in shorter["holders"] if name not in row["holders"]]:
                yield (
                    f"{row['prefix']!r} lies under {shorter['prefix']!r}, so its keys are also held by "
                    f"{' '.join(more)}, and its writes wait for them"
                )


def _replica(status: Status, found: list[Status]) -> dict[str, Any]:
    own = status.get("local_reads") or {}
    is_late = "error" not in status and status["epoch"] < newest(found)["epoch"]
    return {
        "name": status["name"],
        "state": "catching up" if is_late else lease_state(status, found) or "no answer",
        "held_reads": own.get("held_reads"),
        "local_reads": own.get("local_reads"),
        "share": local_share(status),
    }


def _count(value: int | None) -> str:
    return ABSENT if value is None else str(value)
