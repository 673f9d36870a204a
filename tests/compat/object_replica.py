"""One replica of the object in `objects.py`, under any release that has objects.

`python -m tests.compat.object_replica FILE NAME DATA` prints the value of each expression that it reads from stdin.
"""

import sys

import epaxos
from tests.compat import objects

if __name__ == "__main__":
    with epaxos.replicate(objects.Shop, sys.argv[1], sys.argv[2], data=sys.argv[3], timeout_s=120) as shop:
        names = {**vars(objects), "shop": shop, "replica": epaxos.replica_of(shop)}
        for line in sys.stdin:
            try:
                print(repr(eval(line, names)), flush=True)
            except (objects.UnknownOrder, epaxos.Rejected) as error:
                print(type(error).__name__, flush=True)
