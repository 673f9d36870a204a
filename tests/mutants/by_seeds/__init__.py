"""Mutants: bugs that were really made, put back into the code. The simulator must find each.

Each dies by what a run looks like from outside (agreement, order, linearizability,
durability, liveness, a replica that stops), not by an invariant of the protocol's inside, which may stand right beside
the bug. A few show outside too rarely, and the registry names them.

Each protocol has a module of its bugs. `recovery.py` holds those that die in the walks of the model, `scheduled.py`
those of hot keys, `engine.py`, `quorum_reads.py`, `lease_rules.py` and `sessions.py` those in what all protocols run
on. `syncs.py` has the bugs of reserved slots and required acceptors. Those of `early.py` are judged by one invariant
each.
"""

from typing import Final

from tests.mutants.by_seeds.base import Mutant
from tests.mutants.by_seeds.early import EARLY
from tests.mutants.by_seeds.engine import ENGINE
from tests.mutants.by_seeds.epaxos import EPAXOS
from tests.mutants.by_seeds.lease_rules import LEASES
from tests.mutants.by_seeds.mutation_run import (
    RUN_STRIDE,
    MutationRun,
    as_scenario,
    row,
    run_mutant,
    run_mutants,
    scenario_under,
)
from tests.mutants.by_seeds.paxos import PAXOS
from tests.mutants.by_seeds.quorum_reads import READS
from tests.mutants.by_seeds.raft import RAFT
from tests.mutants.by_seeds.recovery import RECOVERY
from tests.mutants.by_seeds.scheduled import SCHEDULED
from tests.mutants.by_seeds.sessions import SESSIONS
from tests.mutants.by_seeds.syncs import SYNCS
from tests.mutants.by_seeds.vr import VR
from tests.mutants.by_seeds.zab import ZAB

__all__ = [
    "MUTANTS",
    "RUN_STRIDE",
    "Mutant",
    "MutationRun",
    "as_scenario",
    "row",
    "run_mutant",
    "run_mutants",
    "scenario_under",
]

MUTANTS: Final[tuple[Mutant, ...]] = (
    *EPAXOS,
    *RECOVERY,
    *SCHEDULED,
    *SYNCS,
    *EARLY,
    *ENGINE,
    *READS,
    *LEASES,
    *SESSIONS,
    *RAFT,
    *PAXOS,
    *VR,
    *ZAB,
)
