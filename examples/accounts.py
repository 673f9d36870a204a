import sys
from contextlib import suppress

import epaxos


class Ledger(epaxos.Replicated):
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @epaxos.writes
    def add(self, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @epaxos.reads
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)


if __name__ == "__main__":
    with epaxos.replicate(Ledger, "cluster.toml", sys.argv[1], data=sys.argv[1]) as ledger:
        with suppress(epaxos.Rejected):  # it had no effect, as during a deploy
            print(ledger.add("alice", 30), flush=True)
        epaxos.replica_of(ledger).serve_forever()
