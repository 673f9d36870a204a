"""The receiving side of a backup: write the pieces that a replica exports into a file or a pipe."""

import struct
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import trio

from epaxos.errors import EpaxosError, MachineError, Rejected
from epaxos.node.backup.file import (
    WRITE_WITHIN_S,
    Draft,
    Pipe,
    Progress,
    has_last_writes,
    megabytes,
    open_output,
    quiet,
    stalled,
)
from epaxos.runtime import threads
from epaxos.runtime.nursery import bare_nursery

OFFSETS: Final = struct.Struct("<QQ")
"""The header of a piece: its offset in the file, and an estimate of the file's size. The last piece has no data."""
PIECE_WITHIN_S: Final = 60.0
POLL_S: Final = 0.05
END_WITHIN_S: Final = 2.0
KEEP_EVERY_S: Final = 5.0
"""How often `KEEP` is sent. A replica retains a backup's content only while it hears from the receiver."""

Ask = Callable[..., Awaitable[bytes]]
"""Sends `EPAXOS BACKUP` with these arguments. `READ` returns the next piece, or b"" until the Barrier is durable."""


async def save(path: Path, ask: Ask, *, from_memory: bool = False) -> dict[str, Any]:
    """Take a backup, and return its summary. After an error or a cancellation, the file is unchanged.

    MachineError is the exception: it comes after the write, since a state from memory with a loss is better than none.
    """
    with closing(open_output(path)) as draft:
        return await save_into(draft, ask, from_memory=from_memory)


async def save_into(
    draft: Draft | Pipe,
    ask: Ask,
    *,
    stale: bool = False,
    from_memory: bool = False,
    in_flight: int = 1,
    progress: Progress = quiet,
) -> dict[str, Any]:
    """As `save`. A `stale` backup has the state of the replica as it is, and needs no quorum.

    Only a quorum can measure its age. Without one, the age is known if the replica has served stale reads before.
    """
    options = ["MEMORY"] if from_memory else ["STALE"] * stale
    progress("freezing the state" if from_memory else "measuring the state's age" if stale else "waiting for a quorum")
    handle = (await _answer(ask, "BEGIN", *options)).decode()
    try:
        await _copy(ask, handle, draft, in_flight, progress)
    finally:
        await _send(ask, "END", handle)
    summary = await threads.in_thread(draft.finish, lambda text: trio.from_thread.run_sync(progress, text))
    if summary["loss"]:
        raise MachineError(f"the backup is written, but its state would not be loaded as it is: {summary['loss']}")
    # Report success to the replica, since only this end knows that the last bytes were stored.
    has_known_age = summary["age_ms"] is not None and not summary["disputed_state"]
    if has_last_writes(summary) or has_known_age:
        await _send(ask, "DONE", str((summary["created_us"] // 1_000 - (summary["age_ms"] or 0)) // 1_000))
    return summary


async def _send(ask: Ask, *arguments: str) -> None:
    """Send a command whose failure does not matter to the backup."""
    with trio.move_on_after(END_WITHIN_S, shield=True), suppress(EpaxosError):
        await ask(*arguments)


async def _answer(ask: Ask, *arguments: str) -> bytes:
    with trio.move_on_after(PIECE_WITHIN_S):
        while True:
            if reply := await ask(*arguments):
                return reply
            await trio.sleep(POLL_S)
    raise Rejected("deadline", f"the replica sent nothing for {PIECE_WITHIN_S:g} s: take the backup from another one")


async def _copy(ask: Ask, handle: str, draft: Draft | Pipe, in_flight: int, progress: Progress) -> None:
    failures: list[EpaxosError] = []
    writer = trio.CapacityLimiter(1)

    async def write(data: bytes, at: int) -> None:
        with trio.move_on_after(WRITE_WITHIN_S):
            may_hang = isinstance(draft, Pipe)
            return await threads.in_thread(draft.write, data, at, limiter=writer, abandon_on_cancel=may_hang)
        raise stalled()

    async def copy() -> None:
        try:
            while len(piece := await _answer(ask, "READ", handle)) > OFFSETS.size:
                offset, total_bytes = OFFSETS.unpack_from(piece)
                await write(piece[OFFSETS.size :], offset)
                progress(megabytes("backup", draft.size_bytes, total_bytes))
        except EpaxosError as error:
            failures.append(error)
            nursery.cancel_scope.cancel()

    async def keep() -> None:
        while True:
            await trio.sleep(KEEP_EVERY_S)
            await _send(ask, "KEEP", handle)

    async with bare_nursery() as nursery:
        nursery.start_soon(keep)
        async with bare_nursery() as copying:
            for _ in range(in_flight):
                copying.start_soon(copy)
        nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]
