"""Finds a `save` or a `load` that is only a stub, by what it does. A stub would lose every write at a restart.

The state is opaque, so neither test finds every stub. The test of `load` is exact, and refuses a start. The test of
`save` is a guess, so it only gives up a snapshot, and the log stays.
"""

import hashlib
from collections import deque
from collections.abc import Generator, Iterable
from inspect import GEN_CREATED, getgeneratorstate
from typing import Final

from epaxos.errors import MachineError
from epaxos.machines.interface import StateMachine

_SIZED: Final = (bytes, bytearray, str, list, tuple, deque, dict, set, frozenset)


class StubCheck:
    """Watches the `save` and the `load` of one machine."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._empty: dict[str, float] | None = _outline(machine)
        """The outline of the state that needs no byte, or None once `save` is known to give bytes."""

    def load(self, chunks: Iterable[bytes]) -> None:
        """Call `load`. Raises MachineError if it has read no chunk of a state, and the machine then saves another."""
        self._machine.load(watched := self._watched(chunks))
        if self._empty is not None:
            self._empty = _outline(self._machine)
        if getgeneratorstate(watched) != GEN_CREATED or (stored := _digest(watched)) == _digest(()):
            return
        if stored != _digest(self._machine.frozen_view()):
            raise MachineError(f"{type(self._machine).__name__}.load reads none of its chunks: finish that method")

    def _watched(self, chunks: Iterable[bytes]) -> Generator[bytes]:
        for chunk in chunks:
            if chunk:
                self._empty = None
            yield chunk

    def lacks_state(self, saved: Iterable[bytes]) -> bool:
        """True if `save` has never given a byte, although the attributes of the machine have changed."""
        if self._empty is not None and any(saved):
            self._empty = None
        return self._empty is not None and self._empty != _outline(self._machine)


def _digest(chunks: Iterable[bytes]) -> bytes:
    summed = hashlib.sha256()
    for chunk in chunks:
        summed.update(chunk)
    return summed.digest()


def _outline(machine: StateMachine) -> dict[str, float]:
    """Return the numbers and the sizes among the attributes of a machine, unless they are 0.

    A machine that is itself a container, such as a list, has its own size under the empty name.
    """
    state = object.__getstate__(machine)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    attributes = {**(in_dict or {}), **(in_slots or {}), "version_in_force": None, "": machine}
    measures = {name: len(each) if isinstance(each, _SIZED) else each for name, each in attributes.items()}
    return {name: each for name, each in measures.items() if isinstance(each, int | float) and each}
