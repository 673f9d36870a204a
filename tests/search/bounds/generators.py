"""The seeds that the report of bounds watches."""

from collections import deque
from contextlib import redirect_stdout
from typing import Final

from tests.search.bounds.watch import watch_all
from tests.support.levels import LOADS

SIMULATED: Final = {None: 70} | dict.fromkeys(LOADS, 5)
OPERATED: Final = {"keys": 2, "embedded": 16, "first_starts": 2, "bootstraps": 2, "store": 4}
"""The number of seeds of each load. A bound that so few seeds miss is hardly tested by more of them."""
SPACE_SEEDS: Final = 2
MEMORY_SEEDS: Final = 5


def crossed_by_seeds() -> set[str]:
    """Return the bounds that the first seeds of the generators cross. Other parts of the check judge those seeds."""
    watch = watch_all()
    from epaxos.cli.app import run  # these import the package
    from epaxos.testing.sim import seeds as sim
    from tests.search.memory import __main__ as memory
    from tests.search.operations import seeds as operations
    from tests.search.space import __main__ as space

    for load, count in SIMULATED.items():
        deque(sim.run_seeds(range(1, count + 1), load=load), maxlen=0)
    for load, count in OPERATED.items():
        deque(operations.run_seeds(run, range(1, count + 1), load=load), maxlen=0)
    with redirect_stdout(None):
        for seed in range(1, SPACE_SEEDS + 1):
            space.play(seed, "map")
        for seed in range(1, MEMORY_SEEDS + 1):
            memory.play(seed, is_real=False)
    return watch.crossed
