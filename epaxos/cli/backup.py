"""The commands around backups, and their reports."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import hiredis
import trio

from epaxos.backup.file import Progress, open_backup
from epaxos.backup.load import load_state
from epaxos.backup.recover import recover as recover_directories
from epaxos.backup.restore import restore as restore_directory
from epaxos.backup.save import save
from epaxos.cli.do import ANY_SIZE, first_ready
from epaxos.client import Client, ResponseError
from epaxos.client.link import failure
from epaxos.command import LAST_VERSION, Batch, writing
from epaxos.config import Config
from epaxos.config.writing import has_comments, rewritten
from epaxos.errors import ConfigError, Refused, Unknown
from epaxos.ids import BatchNumber
from epaxos.kv.machine import Kv
from epaxos.kv.parse import items
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.table import TABLE
from epaxos.packing import SECRET_BYTES, pack_commands
from epaxos.storage.identity import MACHINE_KEY_VALUE
from epaxos.terminal.console import Console, echo
from epaxos.terminal.tables import Column, render

IN_FLIGHT: Final = 16
"""The pieces of a backup that are requested at once: 2 MB for each round trip."""
_CLASSES: Final = {
    "snapshot": "in the snapshot",
    "applied": "applied by a replica",
    "decided": "ordered by the protocol during the recovery",
    "committed": "salvaged: certainly committed, possibly in another order",
    "accepted": "salvaged: possibly in another order, or never committed",
    "preaccepted": "salvaged: likewise, with less evidence",
}
_DOUBTS: Final = {
    "diverged": "States that a majority contradicts",
    "disputed": "States that differ from another replica's, without a majority for either",
    "discarded": "States that `epaxos reset-state` has discarded",
}
_INCOMPLETE: Final = "acknowledged writes MAY BE MISSING"
_DISPUTED: Final = "its state is DISPUTED: another replica had a different one, and no majority decided between them"
_OFF: Final = "Nothing can fence the old replicas: a majority of them would accept writes beside the new cluster."

Summary = dict[str, Any]


@contextmanager
def _working(console: Console) -> Iterator[Progress]:
    """Show progress while the block lasts. SIGTERM acts as Ctrl-C, so that no partial file stays."""
    signals = signal.SIGINT, signal.SIGTERM
    before = [signal.signal(signal.SIGINT, signal.default_int_handler)]  # a background job ignores it
    before.append(signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT)))
    try:
        yield console.progress
    finally:
        for number, handler in zip(signals, before, strict=True):
            signal.signal(number, handler)
        console.progress_done()


def take(config: Config, path: Path, at: str | None, console: Console) -> None:
    """Run `epaxos backup`."""
    with _working(console) as progress:
        summary = trio.run(_take, config, path, at, progress)
    console.result(summary, _described(path, summary))
    _warn(path, summary, console)


def _warn(path: Path, summary: Summary, console: Console) -> None:
    """Say so if a backup may not have the state that its cluster's clients saw."""
    if summary["disputed_state"]:
        console.warn(f"{path}: {_DISPUTED}")
    elif not summary["complete"]:
        console.warn(f"{path}: it was recovered from a minority: {_INCOMPLETE}")


async def _take(config: Config, path: Path, at: str | None, progress: Progress) -> Summary:
    source = at or await first_ready(config)
    async with Client(config.only(source) if source else config, retry_ms=0) as client:
        ask = partial(client.execute, "EPAXOS", "BACKUP")
        try:
            return await save(path, ask, in_flight=IN_FLIGHT, progress=progress)
        except ResponseError as error:
            if "unknown subcommand" not in str(error):
                raise
            raise Refused("that replica runs an earlier release: upgrade one, and name it with --at") from None
        except Unknown as error:
            raise Refused(f"no backup was written: {error}. Take it again") from None


def inspect(path: Path, console: Console) -> None:
    """Run `epaxos inspect` on a file."""
    with _working(console) as progress, open_backup(path, progress) as backup:
        summary = backup.summary() | {"size_bytes": path.stat().st_size}
    caveat = "" if summary["complete"] else f"\nIt was recovered from a minority: {_INCOMPLETE}."
    caveat = f"\nIt may be damaged, since {_DISPUTED}." if summary["disputed_state"] else caveat
    console.result(summary, f"{_described(path, summary)}\n\n{_classes(summary)}\n{caveat}".rstrip())


def _described(path: Path, summary: Summary) -> str:
    when = datetime.fromtimestamp(summary["created_us"] // 10**6, UTC)
    return (
        f"{path}: a verified backup of cluster {summary['cluster']}, {summary['size_bytes']:,} bytes\n"
        f"taken {when:%Y-%m-%d %H:%M:%S} UTC from {' '.join(summary['sources'])}, by release {summary['release']}\n"
        f"state machine {summary['machine'] or 'unknown'}; epoch {summary['epoch']}: {summary['protocol']} with the "
        f"voters {' '.join(summary['voters'])}"
    )


def _classes(summary: Summary) -> str:
    counts = summary["commands"]
    shown = [name for name in _CLASSES if counts[name] or "quorum" in summary or name == "applied"]
    columns = [Column("class", right=False), Column("commands"), Column("meaning", right=False)]
    return render(columns, [[name, f"{counts[name]:,}", _CLASSES[name]] for name in shown])


def recover(directories: Sequence[str], out: Path, console: Console, *, is_confirmed: bool) -> None:
    """Run `epaxos recover`."""
    if not (is_confirmed or (sys.stdin.isatty() and click.confirm(f"{_OFF}\nAre all off, for good?", err=True))):
        raise ConfigError(f"{_OFF} Switch all of them off, and confirm that with --yes")
    with _working(console) as progress:
        report = recover_directories(directories, out, progress=progress)
    lines = [_described(out, report), "", _classes(report), "", *_verdict(report)]
    console.result(report, "\n".join([*lines, f"Next: epaxos restore {out} --data DIR"]))


def _verdict(report: Summary) -> Iterator[str]:
    if report["outdated"]:
        yield f"Old copies or empty directories, which count for no quorum: {' '.join(report['outdated'])}."
    doubts = {field: names for field in _DOUBTS if (names := " ".join(report[field]))}
    yield from (f"{_DOUBTS[field]}: {names}." for field, names in doubts.items())
    if doubts:
        holder = report["snapshot_of"]
        yield f"The backup begins with {f'a snapshot of {holder}' if holder else 'the start of the log'}."
    if report["missing_batches"]:
        yield f"Batches that the survivors know of, and do not have: {report['missing_batches']}."
    survivors = f"With {len(report['surviving_voters'])} of {len(report['voters'])} voters"
    if report["disputed_state"]:
        yield f"{survivors} {_INCOMPLETE} or wrong, since {_DISPUTED}."
    elif report["quorum"]:
        yield f"{survivors} there was a quorum: no acknowledged write is lost or reordered."
    elif report["complete"]:
        yield f"{survivors} no acknowledged write is lost, since every commit reached one of them."
    elif report["open_change"]:
        yield f"{survivors} {_INCOMPLETE}: the cluster may have continued with other members or another protocol."
    else:
        yield f"{survivors} {_INCOMPLETE}: those that reached only the other replicas."


def restore(path: Path, config_path: str, config: Config, console: Console, name: str | None, **chosen: Any) -> None:
    """Run `epaxos restore`. Only the new configuration goes to stdout."""
    name = name or config.names[0]
    with _working(console) as progress:
        found = restore_directory(path, config, name, progress=progress, **chosen)
    text = rewritten(config_path, cluster=config.cluster, cluster_id=found["cluster_id"], protocol=config.protocol)
    console.result(found | {"config": text}, text.rstrip())
    if has_comments(config_path):
        console.warn(f"the comments of {config_path} are not copied")
    _warn(path, found["backup"], console)
    if found["skipped"]:
        console.warn(
            f"commands skipped: {found['skipped']}. Clients may have seen their effect before a replica crashed"
        )
    machine, others = found["backup"]["machine"], " ".join(each for each in config.voters if each != name)
    program = "`epaxos replica`" if machine in ("", MACHINE_KEY_VALUE) else f"the program of the machine {machine!r}"
    lines = [
        _described(path, found["backup"]),
        f"restored as the new cluster {found['cluster_id']}; fencing tokens continue above {found['token_base']}",
        f"Next: keep the old replicas off. With the printed configuration, run {program} as {name} on {chosen['data']}"
        + (f", and as {others} on empty directories. Do not restore there." if others else "."),
    ]
    echo("\n".join(lines), err=True)


def read(path: Path, words: Sequence[str], console: Console) -> Any:
    """Return the reply of a backup or a stopped directory to a command that reads, at the time of its last write."""
    arguments = list(map(os.fsencode, words))
    command = plan(arguments, ANY_SIZE)
    if isinstance(command, items.Refused):
        return _decoded(command.reply)
    name = arguments[0].lower()
    if isinstance(command, items.Blocking | items.Local | items.Foreign) or "readonly" not in TABLE[name].flags:
        raise ConfigError("--from takes only commands that read keys, such as GET, HGETALL or KEYS")
    machine = Kv()
    with _working(console) as progress:
        summary = load_state(path, machine, progress=progress)
    if summary["disputed_state"]:
        _warn(path, summary, console)
    elif not summary["complete"]:
        console.warn("this is the state of a minority: it may lack the last writes, or have unacknowledged ones")
    packed = pack_commands(bytes(SECRET_BYTES), [writing(command)])  # so that it removes an expired key
    batch = Batch.of(BatchNumber(0, 0, 0), packed, time_ms=max(1, summary["newest_ms"]), version=LAST_VERSION)
    return _decoded(machine.apply_batch(batch, [1])[0])


def _decoded(data: bytes) -> Any:
    reader = hiredis.Reader(errors="replace")
    reader.feed(data)
    if isinstance(reply := reader.gets(), hiredis.ReplyError):
        raise failure(reply)
    return reply
