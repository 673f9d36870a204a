"""All experiments, by name."""

from typing import Final

from epaxos.bench.experiments import (
    catchup,
    checkpoint,
    comeback,
    compare,
    contention,
    elections,
    expiry,
    failover,
    growth,
    hotkey,
    peers,
    recovery,
    redis_load,
    site,
    throughput,
)
from epaxos.bench.faults import kill, powercut, sessions
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.soak import command as soak, members

_MODULES: Final = (
    *(compare, site, failover, throughput, peers, redis_load, growth, expiry, comeback),
    *(catchup, checkpoint, elections, contention, hotkey, recovery, kill, powercut, sessions, soak, members),
)
EXPERIMENTS: Final[dict[str, Experiment]] = {each.EXPERIMENT.name: each.EXPERIMENT for each in _MODULES}
