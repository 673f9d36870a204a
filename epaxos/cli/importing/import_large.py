"""Writes the keys of an import that need many commands, in a few round trips for all of them.

Each key is built under a temporary name, and renamed once the cluster has taken all its commands. A busy replica may
refuse one command of a pipeline and take the next, so none is sent again: the key is left to the slow `KeyWriter`.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from epaxos.cli.importing.redis_connection import Connection, is_error
from epaxos.cli.importing.redis_values import NotCopied
from epaxos.cli.restore_keys import TEMPORARY_TTL_MS
from epaxos.client.link import Word, encode
from epaxos.kv.rebuild import Write


class Large(NamedTuple):
    """A key to be written."""

    name: bytes
    temporary: bytes
    expiry_ms: int
    """0 stands for none."""
    writes: Sequence[Write] | None
    """None for a value that is read in pages."""


Pages = Callable[[bytes], AsyncGenerator[list[Write]]]
"""Yields the commands for the key of this name. Raises NotCopied."""


async def write_large(cluster: Connection, keys: list[Large], pages: Pages, *, replace: bool) -> dict[bytes, str]:
    """Return the outcomes of `KeyWriter` by name. A key without one has failed, and its temporary key may be left."""
    outcomes: dict[bytes, str] = {}
    if not replace:
        exist = await cluster.pipeline([encode(("EXISTS", key.name)) for key in keys])
        outcomes = {key.name: "existing" for key, exists in zip(keys, exist, strict=True) if exists == 1}
        keys = [key for key in keys if key.name not in outcomes]
    whole = [key for key in keys if key.writes is not None]
    replies = await _exchange(cluster, [_adding(key, key.writes or (), is_first=True) for key in whole])
    built = [key for key, its in zip(whole, replies, strict=True) if _is_built(its)]
    built += [key for key in keys if key.writes is None and await _build_from(cluster, key, pages)]
    replies = await _exchange(cluster, [_renaming(key, replace=replace) for key in built])
    for key, (*_, of_exec) in zip(built, replies, strict=True):
        if isinstance(of_exec, list) and not any(map(is_error, of_exec)):
            outcomes[key.name] = "restored" if of_exec[1] else "existing"
    return outcomes


async def _build_from(cluster: Connection, key: Large, pages: Pages) -> bool:
    is_first = True
    try:
        async with aclosing(pages(key.name)) as of_key:
            async for writes in of_key:
                if not _is_built(await cluster.exchange(_adding(key, writes, is_first=is_first))):
                    return False
                is_first = False
    except NotCopied:
        return False
    return True


def _adding(key: Large, writes: Sequence[Write], *, is_first: bool) -> list[bytes]:
    """Return the commands for a page. The last finds no TTL if the key was deleted, and so has only a part."""
    lease = "PEXPIRE", key.temporary, TEMPORARY_TTL_MS
    commands = [encode(write.words(key.temporary)) for write in writes]
    if is_first:
        commands.insert(1, encode(lease))
    return [*commands, encode((*lease, "XX"))]


def _is_built(replies: list[object]) -> bool:
    return replies[-1] == 1 and not any(map(is_error, replies))


def _renaming(key: Large, *, replace: bool) -> list[bytes]:
    """Return a transaction: otherwise the key could appear with the TTL of the temporary one."""
    commands: list[tuple[Word, ...]] = [
        ("MULTI",),
        ("PEXPIREAT", key.temporary, key.expiry_ms) if key.expiry_ms else ("PERSIST", key.temporary),
        ("RENAME" if replace else "RENAMENX", key.temporary, key.name),
        ("DEL", key.temporary),
        ("EXEC",),
    ]
    return list(map(encode, commands))


async def _exchange(cluster: Connection, groups: list[list[bytes]]) -> list[list[object]]:
    """Send groups of commands in one pipeline, and return the replies of each."""
    replies = iter(await cluster.exchange([command for group in groups for command in group]))
    return [[next(replies) for _ in group] for group in groups]
