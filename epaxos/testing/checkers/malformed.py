"""Tries empty, cut and non-UTF-8 variants of a machine's commands, since any client can send those.

They run only for a test that asks, since a machine may record its commands, or allocate whatever a wrong length says.
Each variant gets a machine of its own, since it may leave half a change behind.
"""

import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import count
from typing import Any, Final

from epaxos.errors import Refused
from epaxos.machines.interface import DescribedMachine, StateMachine

_VARIANTS_MAX: Final = 100
_LINES_MAX: Final = 1_000_000
"""A command that runs more lines of Python counts as endless."""


class EndlessLoop(BaseException):
    """Ends a command. A machine's `except Exception` does not catch it."""


def exceptions_at_variants(
    opened: Callable[[], AbstractContextManager[StateMachine]], commands: Iterable[bytes]
) -> tuple[str, ...]:
    """Return one line for each type of exception that a variant raises. `opened` gives a new machine."""
    found: dict[type, str] = {}
    with warnings.catch_warnings(action="ignore"):
        for variant in _variants(commands):
            try:
                with opened() as machine, suppress(Refused), _bounded():
                    if isinstance(machine, DescribedMachine):  # the program does not write its parser
                        break
                    if not isinstance(result := machine.apply(variant), bytes):
                        raise TypeError(f"apply returned {type(result).__name__}, not bytes")
            except KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001  # `sys.exit` and `pytest.fail` raise no Exception
                found.setdefault(type(error), f"{variant!r:.200} raised {error!r:.200}")
            if EndlessLoop in found:
                break
    return tuple(found.values())


def _variants(commands: Iterable[bytes]) -> list[bytes]:
    variants = {b"": None}
    for command in commands:
        for at in 0, len(command) // 2, command.rfind(b" "), len(command) - 1:
            if at >= 0 and len(variants) < _VARIANTS_MAX:
                variants |= dict.fromkeys([command[:at], command[:at] + b"\xff" + command[at + 1 :]])
    return list(variants)


@contextmanager
def _bounded() -> Iterator[None]:
    """Raise EndlessLoop in a block that runs too long, such as a parser that looks for a delimiter which was cut."""
    lines, before = count(), sys.gettrace()

    def trace(*_: object) -> Any:
        if next(lines) == _LINES_MAX:
            raise EndlessLoop(f"no result after {_LINES_MAX:,} lines")
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)
