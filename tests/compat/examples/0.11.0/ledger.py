"""A replicated ledger. In three terminals: `python ledger.py CA alice 30`, the same for VA and IR."""

import json
import re
import sys
from collections.abc import Iterable

import trio

import epaxos


class Ledger(epaxos.VersionedMachine):
    """A command is an account and an amount to add."""

    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    def apply(self, command: bytes) -> bytes:
        try:
            account, _, amount = command.decode().partition(" ")
        except UnicodeDecodeError:
            raise epaxos.Refused("a command is UTF-8") from None
        if not account or not re.fullmatch(r"-?[0-9]{1,18}", amount):
            raise epaxos.Refused("expected an account and a whole amount")
        self.balances[account] = self.balances.get(account, 0) + int(amount)
        return str(self.balances[account]).encode()

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.balances, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.balances = json.loads(b"".join(chunks))


async def main(name: str, account: str, amount: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, Ledger, data=name, admin=True) as replica:
        key, command = account.encode(), f"{account} {amount}".encode()
        after = await replica.propose(command, writes=[key], retry_s=300)  # applied once, also after retries
        print(account, "has", after.decode(), flush=True)
        await replica.serve_forever()  # this replica goes on voting and executing


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
