"""Seeds the order in which trio runs the tasks that are ready at one moment."""

import os

import trio

ORDER = int(os.environ.get("EPAXOS_ORDER", "0"))
"""Each number gives every test another order of tasks, and leaves its other seeds alone. The night check varies it."""


def draw_order_from(seed: int) -> None:
    """Decide the order of tasks from now on. Trio has no public way to do that."""
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[attr-defined, misc]
    trio._core._run._r.seed(seed + (ORDER << 64))  # type: ignore[attr-defined]
