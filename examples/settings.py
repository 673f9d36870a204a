"""A configuration store that reports changes. In three terminals:

python settings.py CA set colour blue
python settings.py VA get colour
python settings.py IR watch              # after a restart it continues where it stopped
"""

import json
import sys
from collections.abc import Iterable
from contextlib import suppress

import trio

import epaxos


class Settings(epaxos.VersionedMachine):
    """`set KEY VALUE` answers with the value before."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, command: bytes) -> bytes:
        with suppress(UnicodeDecodeError):
            match command.decode().split(" ", 2):
                case ["set", key, value]:
                    before, self.values[key] = self.values.get(key, ""), value
                    return before.encode()
        raise epaxos.Refused("expected `set KEY VALUE`, in UTF-8")

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.values, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.values = json.loads(b"".join(chunks))


async def watch(replica: epaxos.Replica, file: trio.Path) -> None:
    """Print every change, in the order in which they took effect. After a crash the last one may appear again."""
    saved = await file.read_text() if await file.exists() else ""
    entries = replica.log(after=saved)
    while True:
        entry = await entries.poll(timeout_s=10)
        if entry is not None:
            _, key, value = entry.payload.decode().split(" ", 2)
            print(key, "is now", value, flush=True)
        beside = file.with_suffix(".new")
        await beside.write_text(entries.position)
        await beside.replace(file)  # atomic, so a crash leaves one whole position


async def main(name: str, verb: str, *words: str) -> None:
    replica: epaxos.Replica[Settings]
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, Settings, data=name) as replica:
        if verb == "watch":
            await watch(replica, trio.Path(f"{name}.position"))
        command = " ".join((verb, *words)).encode()
        key = command.split(b" ")[1]  # as `apply` finds it, even if the first word has a space
        if verb == "set":
            before = await replica.propose(command, writes=[key], retry_s=300)
            print("it was", before.decode() or "not set", flush=True)
        else:
            value = await replica.read(lambda settings: settings.values.get(key.decode()), reads=[key], retry_s=300)
            print(words[0], "is", value or "not set", flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
