"""A desk that hands out tickets. Run `python desk.py CA`, and so for VA and IR. The workers of `web.py` call it."""

import sys

import epaxos


class Desk(epaxos.Replicated):
    def __init__(self) -> None:
        self.holders: list[str] = []

    @epaxos.writes
    def draw(self, holder: str) -> int:
        self.holders.append(holder)
        return len(self.holders)

    @epaxos.reads
    def all(self) -> list[str]:
        return self.holders


if __name__ == "__main__":
    with epaxos.replicate(Desk, "cluster.toml", sys.argv[1], data=sys.argv[1], clients=True) as desk:
        epaxos.replica_of(desk).serve_forever()
