"""`epaxos scrub`: have running replicas check their disks, and wait for what they find."""

import json
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from epaxos.cli.status import WAIT_EVERY_S, gather
from epaxos.client import Client
from epaxos.errors import EpaxosError
from epaxos.node.config import Address, Config
from epaxos.node.observe.health import Status
from epaxos.runtime.terminal.console import Console

STALL_S: Final = 60
"""The wait ends if a scrub reads nothing for this long."""


class Verdict(NamedTuple):
    """What the scrub of one replica has found."""

    result: str
    """sound, repaired, damaged or unchecked."""
    detail: str


async def scrub(config: Config, at: str | None, console: Console) -> int:
    """Scrub the replica `at`, or all of them together. Print a line for each, and return the exit code."""
    statuses = await gather(config, at)
    verdicts = {each["name"]: Verdict("unchecked", each.get("error", "")) for each in statuses}
    read_bytes: dict[str, int] = {}

    async def follow(before: Status) -> None:
        name = before["name"]

        def progress(size_bytes: int) -> None:
            read_bytes[name] = size_bytes
            console.progress(", ".join(f"{who} has read {size / 1e6:.0f} MB" for who, size in read_bytes.items()))

        moved = dict(before.get("voters", ())).get(name) if name not in config.names else None
        try:
            async with Client(config.only(name, Address.parse(moved) if moved else None), retry_ms=0) as client:
                verdicts[name] = await _verdict(client, before, progress)
        except EpaxosError as error:
            verdicts[name] = Verdict("unchecked", str(error))

    async with trio.open_nursery() as nursery:
        for each in statuses:
            if "error" not in each:
                nursery.start_soon(follow, each)
    width = max(map(len, verdicts), default=0)
    console.result(
        [{"name": name, **verdict._asdict()} for name, verdict in verdicts.items()],
        "\n".join(f"{name:{width}}  {result}: {detail}" for name, (result, detail) in verdicts.items()),
    )
    return int(any(verdict.result != "sound" for verdict in verdicts.values()))


async def _verdict(client: Client, before: Status, progress: Callable[[int], None]) -> Verdict:
    """Begin a scrub, and wait for its end. `before` is the replica's status."""
    if "scrub" not in before:
        return Verdict("unchecked", "its release has no scrub: upgrade it")
    number, last = int(await client.execute("EPAXOS", "SCRUB")), before["scrub"]
    with trio.move_on_after(STALL_S) as patience:
        while True:
            status = json.loads(await client.execute("EPAXOS", "STATUS"))
            if status["incarnation"] != before["incarnation"]:
                return Verdict("unchecked", "it has restarted meanwhile: run the command again")
            now = status["scrub"]
            if now["ended"] >= number or now["failure"] not in ("", last["failure"]):
                return _judge(status, now["repaired"] - before["scrub"]["repaired"])
            if now != last:
                patience.deadline, last = trio.current_time() + STALL_S, now
            progress(now["read_bytes"])
            await trio.sleep(WAIT_EVERY_S)
    return Verdict("unchecked", f"its scrub has read nothing for {STALL_S} s: check its disk")


def _judge(status: Status, repaired: int) -> Verdict:
    if status["damage"]:
        return Verdict("damaged", status["damage"])
    if status["scrub"]["failure"]:
        return Verdict("unchecked", f"its scrub has failed: {status['scrub']['failure']}")
    if repaired:
        return Verdict("repaired", f"{repaired} of its records failed their checksums. Its disk is likely to fail")
    return Verdict("sound", f"{status['scrub']['read_bytes'] / 1e6:.1f} MB read")
