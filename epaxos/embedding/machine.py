"""The state machine of a replicated object. It applies commands (`commands.py`), and leaves snapshots to `state.py`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from time import perf_counter
from typing import Any, Final

from epaxos import cbor
from epaxos.embedding.commands import array_of, parse
from epaxos.embedding.decided import RUNNING, Decided, KeyClock
from epaxos.embedding.deploys import capabilities_of
from epaxos.embedding.method import SIMPLE, Method
from epaxos.embedding.outcomes import is_host_failure, raised
from epaxos.embedding.replicated import Replicated, options_of
from epaxos.embedding.schema import Schema, schema_of
from epaxos.embedding.state import ObjectState
from epaxos.embedding.values import SCALARS
from epaxos.errors import MachineError, Refused
from epaxos.machines.interface import DescribedMachine

SLOW_S: Final = 1.0
"""A command that runs for this long is reported. The replica answers neither calls nor peers meanwhile."""
_CONTAINERS: Final = (dict, list, set, deque, bytearray)


class ObjectMachine(DescribedMachine):
    """Applies calls to an instance of a replicated class."""

    def __init__(self, make: Callable[[], Replicated]) -> None:
        """`make` is as for `ObjectState`. Raises TypeError or ValueError if a new instance cannot be saved."""
        self._schema = schema_of(make)
        self.stored = ObjectState(make)
        self.state = self.stored.object
        self.clock = KeyClock()
        self.capabilities = capabilities_of(self._schema)
        self.commands = 0
        """The number of commands that have run here, reads included."""
        self.warnings: dict[tuple[str, str], str] = {}
        """The text of each event that `supervision.py` has not logged yet, by the event's name and its methods."""
        vars(self).update(machine_name=self.stored.name, snapshot_version=self.stored.snapshot_version)

    def apply(self, command: bytes) -> bytes:
        header, calls = parse(command)
        if not calls:
            raise Refused("this replica runs a replicated object: call its methods instead of proposing bytes")
        writes = method_of(self._schema, calls[0]).writes  # reads and writes share no command
        is_legacy = header is None or header.is_legacy
        if writes and header is not None and not header.keys:
            self.clock.advance(0, ())
        outline = None if writes else _outline(self.state)
        self.commands += 1
        began_s, token = perf_counter(), RUNNING.set(Decided(header, self.clock, writes))
        try:
            reply = array_of([self._call(call, is_legacy) for call in calls])
        finally:
            RUNNING.reset(token)
        if writes and (not is_legacy or self.clock.is_used):  # a class that asks for the time cannot run on 0.2.0
            self.stored.is_legacy = False
        if (took_s := perf_counter() - began_s) >= SLOW_S:
            text = f"ran for {took_s:.1f} s, in which the replica answered neither calls nor peers"
            self._warn("slow_method", calls, f"{text}: do long work outside of the method, or in several calls")
        if outline is not None and outline != _outline(self.state):
            text = "changed the state at this replica only: change nothing there, or mark it with `@epaxos.writes`"
            self._warn("read_changed_state", calls, text)
        return reply

    def _call(self, call: list[Any], is_legacy: bool) -> bytes:
        """Run one call, and return its outcome. Raises MachineError if another replica may have another one."""
        method, args, kwargs = decode(self._schema, call)
        try:
            result = method.function(self.state if method.part is None else method.part(self.state), *args, **kwargs)
        except BaseException as error:
            if is_host_failure(error):
                if isinstance(error, KeyboardInterrupt):
                    raise
                if method.writes:
                    raise MachineError(f"{method} raised {error!r}, which depends on the host") from error
            if isinstance(error, TypeError):
                method.bind_logged(args, kwargs)
            return raised(error, self._dumps(is_legacy), is_legacy=is_legacy)
        try:
            return cbor.dumps(result) if type(result) in SIMPLE else self._dumps(is_legacy)(result)
        except Exception as error:  # noqa: BLE001  # a converter is code of the program, and no state depends on this
            failure = TypeError(f"{method} was applied, but has no result: {error}")
            return raised(failure, self._dumps(is_legacy), is_legacy=True)

    def _dumps(self, is_legacy: bool) -> Callable[[Any], bytes]:
        codec = self._schema.codec
        return codec.dumps_legacy if is_legacy else codec.dumps

    def _warn(self, event: str, calls: list[list[Any]], text: str) -> None:
        methods = " or ".join(sorted({str(method_of(self._schema, call)) for call in calls}))
        self.warnings[event, methods] = f"{methods} {text}"

    def save(self) -> Iterable[bytes]:
        return self.frozen_view()

    def frozen_view(self) -> Iterable[bytes]:
        return self.stored.freeze(self.clock.save())

    def load(self, chunks: Iterable[bytes]) -> None:
        self.clock = KeyClock(self.stored.load(chunks))
        self.state = self.stored.object


def _outline(state: Replicated) -> list[object]:
    """Return the identity or the size of each attribute. A change deeper down shows when states are compared."""
    outline: list[object] = []
    transient = options_of(type(state)).transient
    for name, value in vars(state).items():
        if name in transient:
            continue
        if isinstance(value, Replicated):
            outline += _outline(value)
        else:
            outline.append(len(value) if isinstance(value, _CONTAINERS) else id(value))
    return outline


def method_of(schema: Schema, call: list[Any]) -> Method:
    """Return the method of a call in the log. Raises MachineError if the class lacks it."""
    if (method := schema.logged.get(call[0])) is None:
        raise MachineError(f"{schema.cls.__name__} has no method {call[0]!r} here: run the release that has it")
    return method


def decode(schema: Schema, call: list[Any]) -> tuple[Method, list[Any], dict[str, Any]]:
    """Return the method and the arguments of a call in the log. Raises MachineError or UnknownType."""
    method, args = schema.logged.get(call[0]) or method_of(schema, call), call[1]
    if not SCALARS.issuperset(map(type, args)):
        args = schema.codec.restore(args)
    return method, args, schema.codec.restore(call[2]) if len(call) > 2 else {}
