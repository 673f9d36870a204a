"""With a replicated object, each host runs a program that embeds its replica, in place of `epaxos replica`."""

import signal
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio

import epaxos
from epaxos.client import Word
from epaxos.node.observe.logger import Log
from epaxos.runtime.terminal.console import run_line
from tests.search.operations.hosts import PROCESS, Host
from tests.search.operations.ledger import TIMEOUT_S


class Shop(epaxos.ReplicatedLock):
    """The data of `Ledger`, as an object."""

    def __init__(self) -> None:
        super().__init__()
        self.items: list[str] = []
        self.ballast = b""

    @epaxos.writes("key")
    def append(self, key: str, item: str) -> int:
        """Return the position of the new item."""
        self.items.append(item)
        return len(self.items)

    @epaxos.reads("key")
    def listed(self, key: str) -> list[str]:
        """Return all items. Any key but `list` has none."""
        return list(self.items) if key == "list" else []

    @epaxos.writes("key")
    def weigh(self, key: str, ballast: bytes) -> None:
        """Fill the log."""
        self.ballast = ballast


def _serve(
    opening: Callable[..., Any], work: Callable[[], Awaitable[object]], name: str, config: str, **options: Any
) -> None:
    async def serve(scope: trio.CancelScope) -> None:
        log = Log(name, epaxos.Config.load(config).names, form="json")
        async with opening(config, name, log=log, **options) as process.handle:
            with stopping:
                await work()
        scope.cancel()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, nursery.cancel_scope)
            while await process.signals.receive() != signal.SIGTERM:
                pass
            (nursery.cancel_scope if process.handle is None else stopping).cancel()

    process, stopping = PROCESS.get(), trio.CancelScope()
    trio.run(main)


def program(
    words: Sequence[str],
    opening: Callable[..., Any] = partial(epaxos.replicate, Shop, timeout_s=TIMEOUT_S),  # noqa: B008
    work: Callable[[], Awaitable[object]] = trio.sleep_forever,
) -> int:
    """Run the program of a host, which does its `work` in the block of `opening`. The words are `epaxos replica`'s."""
    options = [click.Option(names) for names in (["--config"], ["--data"], ["--from", "source"])]
    flags = [click.Option([name], is_flag=True) for name in ("--join", "--read-replica")]
    parameters = [click.Argument(["name"]), *options, *flags]
    return run_line(
        click.Command("shop", params=parameters, callback=partial(_serve, opening, work)), "shop", words[1:]
    )


def items_of(path: Path) -> list[str]:
    """Return the list in a backup."""
    epaxos.load_state(path, shop := Shop())
    return shop.items


class ObjectCaller:
    """Turns the commands of `Ledger` into calls of the object at one host."""

    def __init__(self, host: Host) -> None:
        assert host.replica is not None
        self._process = host.replica
        self._is_read_replica = "--read-replica" in host.flags
        self._owners = map(partial("{} {} {}".format, host.number, trio.current_time()), range(1 << 30))

    async def execute(self, *words: Word) -> Any:
        """As `Client.execute`."""
        process = self._process
        if process.handle is None or process.is_killed or self._is_read_replica:
            raise epaxos.Rejected("closed")
        before = PROCESS.set(process)
        try:
            result = await self._call(process.handle, words)
        finally:
            PROCESS.reset(before)
        if process.is_killed:
            raise epaxos.Unknown("the program was killed")
        return result

    async def _call(self, shop: Any, words: Sequence[Any]) -> Any:
        match words:
            case ["RPUSH", key, item]:
                return await shop.append(key, item)
            case ["LLEN", key]:
                return len(await shop.listed(key))
            case ["LRANGE", key, _, _]:
                return [item.encode() for item in await shop.listed(key)]
            case ["SET", key, ballast]:
                return await shop.weigh(key, ballast)
            case ["SET", name, _, "NX", "PX", ttl_ms]:
                return await shop.acquire(name, next(self._owners), ttl_ms / 1e3)
            case ["EVAL", _, 2, name, _, _, ttl_ms]:
                token = await shop.acquire(name, next(self._owners), ttl_ms / 1e3)
                return token is not None, token
        raise AssertionError(f"the object has no method for {words[0]}")
