"""The loads that `epaxos sim` knows by name."""

from collections.abc import Callable
from typing import Final

from epaxos.testing.sim.loads.deploy import Deploy
from epaxos.testing.sim.loads.disputes import disputes
from epaxos.testing.sim.loads.expiry import lifetimes
from epaxos.testing.sim.loads.locks import locks
from epaxos.testing.sim.loads.optimistic import optimistic
from epaxos.testing.sim.loads.own_machine import versions
from epaxos.testing.sim.loads.plain_log import plain_log
from epaxos.testing.sim.loads.timed import timed
from epaxos.testing.sim.world import KV, Play

LOADS: Final[dict[str, Callable[[], Play]]] = {
    "keys": lambda: KV,
    "transactions": optimistic,
    "lifetimes": lifetimes,
    "timed": timed,
    "locks": locks,
    "leases": lambda: KV._replace(name="leases", leases=True),
    "overload": lambda: KV._replace(name="overload", overloads=True),
    "log": plain_log,
    "versions": versions,
    "leased-versions": lambda: KV._replace(name="leased-versions", leases=True, hooks=Deploy),
    "disputes": disputes,
}
"""Name -> machine, commands and invariants of one run."""
_USUAL: Final = (*6 * ("keys",), "leases", "transactions", "lifetimes", "locks", "keys", "timed", "lifetimes")
LOAD_MIX: Final = (*2 * _USUAL, "keys", "keys", "overload")
"""The loads of seeds in a row. Their number is a prime, so each load meets every protocol and size.

An overload costs as much as several other seeds.
"""
