"""Run a cluster by hand whose epoch has the options in the argument, as hex, and print what each replica has."""

import sys

from epaxos.testing.byhand import ByHand, append

if __name__ == "__main__":
    cluster = ByHand(3, options=bytes.fromhex(sys.argv[1]))
    cluster.submit(0, append("key", "x"))
    cluster.heal(1_000_000)
    cluster.crash(1)
    cluster.restart(1)
    cluster.heal(1_000_000)
    print([(site.engine.epoch, list(site.protocol.status()["core"])) for site in cluster.sites])
