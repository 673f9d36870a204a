"""A configuration store that reports changes. In three terminals:

python settings.py CA set colour blue
python settings.py VA get colour
python settings.py IR watch              # after a restart it continues where it stopped
"""

import json
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import trio

import epaxos


class Settings(epaxos.VersionedMachine):
    """`set KEY VALUE` answers with the value before, `get KEY` with the value."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, command: bytes) -> bytes:
        with suppress(UnicodeDecodeError):
            match command.decode().split(" ", 2):
                case ["get", key]:
                    return self.values.get(key, "").encode()
                case ["set", key, value]:
                    before, self.values[key] = self.values.get(key, ""), value
                    return before.encode()
        raise epaxos.Refused("expected `set KEY VALUE` or `get KEY`, in UTF-8")

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.values, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.values = json.loads(b"".join(chunks))


class Position:
    """The cursor up to which the log was read, in a file that is replaced atomically."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.cursor = int(path.read_text()) if path.exists() else 0

    def keep(self, cursor: int) -> None:
        """Save `cursor`: all entries up to it are done."""
        beside = self._path.with_suffix(".new")
        beside.write_text(str(cursor))
        beside.replace(self._path)
        self.cursor = cursor


async def watch(replica: epaxos.Replica, position: Position) -> None:
    """Print every change, in the order in which they took effect. After a crash the last one may appear again."""
    async for entry in replica.log(after=position.cursor):
        if entry.payload.startswith(b"set ") and not entry.refused:
            _, key, value = entry.payload.decode().split(" ", 2)
            print(key, "is now", value, flush=True)
        position.keep(entry.cursor)


async def main(name: str, verb: str, *words: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, Settings, data=name) as replica:
        if verb == "watch":
            await watch(replica, Position(Path(f"{name}.position")))
        command = " ".join((verb, *words)).encode()
        key = command.split(b" ")[1]  # as `apply` finds it, even if the first word has a space
        if verb == "set":
            before = await replica.propose(command, writes=[key], retry_s=300)
            print("it was", before.decode() or "not set", flush=True)
        else:
            value = await replica.read(command, reads=[key], retry_s=300)
            print(words[0], "is", value.decode() or "not set", flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
