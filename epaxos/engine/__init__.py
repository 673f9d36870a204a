"""The engine: the parts of a replica that are the same for every protocol, as one pure object.

The node and the simulator drive it through `Engine.turn`. No module here opens a file or a socket, reads a clock or
waits. docs/explanation/architecture.md has a diagram of the parts, and follows one write through them.
"""

from typing import TYPE_CHECKING, Final

from epaxos.runtime.imports import on_first_use

if TYPE_CHECKING:
    from epaxos.engine.core import Engine
    from epaxos.engine.turn import Input, Turn

__all__ = ["Engine", "Input", "Turn"]

__getattr__: Final = on_first_use(__name__, dict.fromkeys(__all__, "epaxos.engine.core"))
