"""The order that dependency vectors give two decided commands (I9)."""

from collections.abc import Mapping

from epaxos.ids import InstanceId, Vector, covers


def depends(dep: Vector, id_: InstanceId, checkpoints: Mapping[InstanceId, Vector]) -> bool:
    """True if a vector covers the instance, directly or through checkpoints.

    `checkpoints` has the dependencies of the decided ones. Each may lack what an earlier one has garbage-collected.
    """
    vectors, unvisited = [dep], dict(checkpoints)
    while vectors:
        vector = vectors.pop()
        if covers(vector, id_):
            return True
        vectors += [unvisited.pop(one) for one in list(unvisited) if covers(vector, one)]
    return False
