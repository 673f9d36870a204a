"""One replica of a class that has `once` wherever epaxos does. So two releases of epaxos run it as one release.

`python -m tests.compat.request_replica FILE NAME DATA` prints the value of each expression on its stdin.
"""

import sys

import epaxos

ONCE = {"once": "key", "keep_s": 3600} if hasattr(epaxos, "work") else {}


class Desk(epaxos.Replicated):
    def __init__(self):
        self.keys = []

    @epaxos.writes(**ONCE)
    def draw(self, key):
        self.keys.append(key)
        return len(self.keys)

    @epaxos.reads
    def all(self):
        return self.keys


if __name__ == "__main__":
    with epaxos.replicate(Desk, sys.argv[1], sys.argv[2], data=sys.argv[3], timeout_s=120) as desk:
        for line in sys.stdin:
            try:
                print(repr(eval(line, {"desk": desk, "replica": epaxos.replica_of(desk)})), flush=True)
            except epaxos.Rejected as error:
                print(error.reason, flush=True)
