"""Print the changes of keys as they happen."""

from epaxos.client import Client
from epaxos.node.config import Config
from epaxos.runtime.terminal.console import Console


async def run(config: Config, at: str | None, prefix: str, console: Console) -> None:
    """Print a line for each change of a key that begins with `prefix`, until cancelled."""
    async with Client(config if at is None else config.only(at)) as kv, kv.watch(prefix) as changes:
        async for change in changes:
            if change.key is None:
                console.result({"key": None}, "(all keys may have changed)")
            else:
                key = change.key.decode(errors="backslashreplace")
                console.result({"key": key, "event": change.event}, f"{change.event:<11} {key}")
