"""Batches without a conflict must commute: replicas execute them in the order in which they hear of them."""

from collections.abc import Callable, Sequence

from epaxos.command import HEADER, Batch
from epaxos.machines.interface import BatchMachine
from epaxos.packing import conflicting, unpack_commands


def conflict(one: Batch, other: Batch) -> bool:
    """True if the order of two batches matters."""
    return conflicting(one.data, other.data, HEADER.size, HEADER.size)


def reordered(batches: Sequence[Batch], reach: int) -> list[int]:
    """Return another order of execution, as positions in `batches`.

    Each batch changes places with its predecessor, up to `reach` times, as long as the two do not conflict.
    """
    order: list[int] = []
    for position, batch in enumerate(batches):
        at = position
        while at and order[at - 1] >= position - reach and not conflict(batches[order[at - 1]], batch):
            at -= 1
        order.insert(at, position)
    return order


def difference(make_machine: Callable[[], BatchMachine], batches: Sequence[Batch], reach: int) -> str | None:
    """Run `batches` in their order and `reordered`, on two machines. Return the first difference in words, or None.

    The replies must be equal, and so must the states whenever both machines have run the same batches.
    """
    first, second = make_machine(), make_machine()
    replies: list[list[bytes]] = []
    settled = 0
    for done, position in enumerate(reordered(batches, reach), 1):
        replies += [_run(first, batch) for batch in batches[len(replies) : position + 1]]
        if (reply := _run(second, batches[position])) != replies[position]:
            return f"{_shown(batches[position])} gives {replies[position]}, and {reply} in another order"
        if len(replies) == done:
            if done - settled > 1 and list(first.save()) != list(second.save()):
                return f"another order of {', '.join(map(_shown, batches[settled:done]))} gives another state"
            settled = done
    return None


def _run(machine: BatchMachine, batch: Batch) -> list[bytes]:
    return machine.apply_batch(batch, [1] * len(unpack_commands(batch.data, HEADER.size)))


def _shown(batch: Batch) -> str:
    return f"{batch} {unpack_commands(batch.data, HEADER.size)!r:.300}"
