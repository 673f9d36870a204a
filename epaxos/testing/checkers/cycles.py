"""Checks whether commands on several keys are strictly serializable, by the cycles of their dependencies (Adya; Elle).

The values are lists. Commands append elements, no two of them alike, so a read of a key shows the order of everything
appended to it so far (Kingsbury and Alvaro, VLDB 2020). For each key this gives:

- ww: of two adjacent elements, the first was appended first;
- wr: a command that reads a list came after the command that appended its last element;
- rw: a command that reads a list came before the command that appended the next element.

A command that returned before another was invoked came first, too. Together these form a cycle exactly if no order
explains the history. Elements that no command read were appended after all those that were read. A command of unknown
outcome may be left out if no command saw an effect of it.
"""

import enum
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple


class Append(NamedTuple):
    """Put an element, which nothing else appends, at the end of the list at `key`."""

    key: bytes
    element: bytes


class Read(NamedTuple):
    """The elements that a command saw at `key`, or None if it has no answer."""

    key: bytes
    elements: tuple[bytes, ...] | None


class Transaction(NamedTuple):
    """A command whose steps happen at one moment. Times are of any unit, and no two of a history are equal."""

    name: str
    invoked: int
    returned: int | None
    """None if the outcome is unknown. What its reads saw is unknown then, too."""
    steps: tuple[Append | Read, ...]


class Anomaly(NamedTuple):
    """Why a history is impossible."""

    kind: str
    """The kind of the anomaly, in a word or two."""
    text: str
    """The commands and elements, for people."""


def find_anomaly(history: Sequence[Transaction]) -> Anomaly | None:
    """Return the first anomaly that no order of the commands explains, or None if there is an order.

    Raises ValueError if an element is appended twice. Then the load is wrong, and the history tells nothing.
    """
    try:
        versions = _versions(history)
    except _Impossible as impossible:
        return impossible.anomaly
    edges = _dependencies(history, versions)
    graph = {at: list(followers) for at, followers in edges.items()}
    for first, second in _real_time(history, edges):
        graph.setdefault(first, []).append(second)
        graph.setdefault(second, [])
    component = _in_cycles(len(history), graph)
    return _explain(history, edges, graph, component) if component else None


# ------------------------------------------------------------------------------------------- the order of each list


class _Impossible(Exception):
    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.anomaly = Anomaly(kind, text)


class _Versions(NamedTuple):
    """The versions of the lists, as far as the reads of all commands show them."""

    writer: dict[Append, int]
    """The command that appended an element, by its position in the history."""
    order: dict[bytes, tuple[bytes, ...]]
    """The longest list that was read of each key."""
    reads: dict[tuple[int, bytes], int]
    """(command, key) -> how many elements were there before its own."""


def _versions(history: Sequence[Transaction]) -> _Versions:
    writer: dict[Append, int] = {}
    for at, one in enumerate(history):
        for step in one.steps:
            if isinstance(step, Append):
                if step in writer:
                    raise ValueError(f"{one.name} appends {step.element!r} to {step.key!r} a second time")
                writer[step] = at
    reads: dict[tuple[int, bytes], int] = {}
    seen: dict[bytes, list[tuple[tuple[bytes, ...], Transaction]]] = defaultdict(list)
    for at, one in enumerate(history):
        for read, own in _answered(one):
            before = _before_own(one, read, own)
            if reads.setdefault((at, read.key), before) != before:
                raise _Impossible("unrepeatable read", f"{one.name} read {_list(read)} and something else before")
            assert read.elements is not None
            seen[read.key].append((read.elements, one))
            for element in read.elements:
                if Append(read.key, element) not in writer:
                    raise _Impossible(
                        "element from nowhere", f"{one.name} read {_list(read)}: no command appended {element!r}"
                    )
    order = {key: _longest(key, lists) for key, lists in seen.items()}
    _check_own_orders(history, order)
    return _Versions(writer, order, reads)


def _answered(one: Transaction) -> Iterator[tuple[Read, list[bytes]]]:
    """Yield the reads with an answer, each with what the command itself had appended to that key by then."""
    own: dict[bytes, list[bytes]] = defaultdict(list)
    for step in one.steps:
        if isinstance(step, Append):
            own[step.key].append(step.element)
        elif step.elements is not None:
            yield step, own[step.key]


def _before_own(one: Transaction, read: Read, own: list[bytes]) -> int:
    """Return how many elements of a read were there before the command's own."""
    assert read.elements is not None
    before = len(read.elements) - len(own)
    if list(read.elements[max(0, before) :]) != own:
        raise _Impossible("own append lost", f"{one.name} had appended {own!r}, and then read {_list(read)}")
    if len(set(read.elements)) != len(read.elements):
        raise _Impossible("appended twice", f"{one.name} read {_list(read)}: an element stands there twice")
    later = {step.element for step in one.steps if isinstance(step, Append) and step.key == read.key}
    if later.intersection(read.elements[:before]):
        raise _Impossible("future read", f"{one.name} read {_list(read)} before it appended that itself")
    return before


def _longest(key: bytes, lists: list[tuple[tuple[bytes, ...], Transaction]]) -> tuple[bytes, ...]:
    longest, by = max(lists, key=lambda each: len(each[0]))
    for elements, one in lists:
        if longest[: len(elements)] != elements:
            mine, other = _list(Read(key, elements)), _list(Read(key, longest))
            raise _Impossible("two orders", f"{one.name} read {mine}, but {by.name} read {other}")
    return longest


def _check_own_orders(history: Sequence[Transaction], order: dict[bytes, tuple[bytes, ...]]) -> None:
    """Check that the elements of one command stand in the order of its steps, without a gap."""
    place = {Append(key, element): at for key, elements in order.items() for at, element in enumerate(elements)}
    for one in history:
        last: dict[bytes, float] = {}
        for step in one.steps:
            if isinstance(step, Append):
                at = place.get(step, math.inf)  # never read, so after everything that was read
                if at < last.get(step.key, -1):
                    seen = _list(Read(step.key, order[step.key]))
                    raise _Impossible(
                        "steps out of order", f"{one.name} is {_described(one)}, but another command read {seen}"
                    )
                last[step.key] = at


# ----------------------------------------------------------------------------------------------------- which came first


class _Kind(enum.IntEnum):
    """The reasons why one command came before another. For a pair with several, the first is kept."""

    WW = 0
    WR = 1
    RW = 2
    TIME = 3


class _Edge(NamedTuple):
    """Why one command came before another."""

    kind: _Kind
    key: bytes = b""
    element: bytes = b""
    behind: bytes = b""


_Edges = dict[int, dict[int, _Edge]]


def _dependencies(history: Sequence[Transaction], versions: _Versions) -> _Edges:
    edges: _Edges = {at: {} for at in _happened(history, versions)}
    at_length: dict[bytes, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for (reader, key), count in versions.reads.items():
        at_length[key][count].append(reader)
    unread: dict[bytes, list[Append]] = defaultdict(list)
    for append, at in versions.writer.items():
        if at in edges and append.element not in versions.order.get(append.key, ()):
            unread[append.key].append(append)

    def add(first: int, second: int, edge: _Edge) -> None:
        known = edges[first].get(second, edge)
        if first != second and edge.kind <= known.kind:
            edges[first][second] = edge

    for key in {append.key for append in versions.writer}:
        elements = versions.order.get(key, ())
        writers = [versions.writer[Append(key, element)] for element in elements]
        for place, (element, writer) in enumerate(zip(elements, writers, strict=True)):
            for reader in at_length[key][place]:
                add(reader, writer, _Edge(_Kind.RW, key, element))
            if place:
                add(writers[place - 1], writer, _Edge(_Kind.WW, key, element, elements[place - 1]))
            for reader in at_length[key][place + 1]:
                add(writer, reader, _Edge(_Kind.WR, key, element))
        for append in unread[key]:
            second = versions.writer[append]
            if writers:
                add(writers[-1], second, _Edge(_Kind.WW, key, append.element, elements[-1]))
            for reader in at_length[key][len(elements)]:
                add(reader, second, _Edge(_Kind.RW, key, append.element))
    return edges


def _happened(history: Sequence[Transaction], versions: _Versions) -> Iterator[int]:
    """Yield the commands that certainly took effect: they returned, or another command read one of their elements."""
    noticed = {versions.writer[Append(key, each)] for key, elements in versions.order.items() for each in elements}
    return (at for at, one in enumerate(history) if one.returned is not None or at in noticed)


def _real_time(history: Sequence[Transaction], happened: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield the edges of real time through moments, which are numbered after the commands. They are fewer than the
    pairs."""
    moments: list[tuple[int, int, bool]] = []
    for at in happened:
        returned = history[at].returned
        moments.append((history[at].invoked, at, False))
        if returned is not None:
            moments.append((returned, at, True))
    moment = len(history)
    for _, at, returns in sorted(moments):
        if returns:
            yield at, moment + 1
            yield moment, moment + 1
            moment += 1
        else:
            yield moment, at


_Graph = dict[int, list[int]]
"""The successors of commands and of moments, which are numbered from the number of commands on."""


def _in_cycles(count: int, graph: _Graph) -> list[int]:
    """Return the smallest strongly connected component with several commands, or nothing if there is no cycle.

    Tarjan's search, with a stack of its own. Moments alone are in no cycle.
    """
    number: dict[int, int] = {}
    low: dict[int, int] = {}
    stack: list[int] = []
    on_stack: set[int] = set()
    found: list[list[int]] = []
    for root in graph:
        if root in number:
            continue
        work = [(root, iter(graph[root]))]
        number[root] = low[root] = len(number)
        stack.append(root)
        on_stack.add(root)
        while work:
            node, rest = work[-1]
            for follower in rest:
                if follower not in number:
                    number[follower] = low[follower] = len(number)
                    stack.append(follower)
                    on_stack.add(follower)
                    work.append((follower, iter(graph[follower])))
                    break
                if follower in on_stack:
                    low[node] = min(low[node], number[follower])
            else:
                work.pop()
                if work:
                    low[work[-1][0]] = min(low[work[-1][0]], low[node])
                if low[node] == number[node]:
                    component = [stack.pop()]
                    while component[-1] != node:
                        component.append(stack.pop())
                    on_stack.difference_update(component)
                    found.append(sorted(each for each in component if each < count))
    return min((each for each in found if len(each) > 1), key=len, default=[])


# ---------------------------------------------------------------------------------------------------- for people


_ROOTS_MAX: Final = 50
"""The number of commands of a component from which a short cycle is searched."""


def _explain(history: Sequence[Transaction], edges: _Edges, graph: _Graph, component: list[int]) -> Anomaly:
    cycles = (_shortest_through(root, graph, len(history)) for root in component[:_ROOTS_MAX])
    cycle = min(cycles, key=len)
    steps = list(zip(cycle, [*cycle[1:], cycle[0]], strict=True))
    why = [edges[first].get(second, _Edge(_Kind.TIME)) for first, second in steps]
    lines = [f"{len(cycle)} commands that no order explains:"]
    for (first, second), edge in zip(steps, why, strict=True):
        lines.append(f"  {_because(history[first].name, history[second].name, edge)}")
    lines += [f"{history[at].name}: {_described(history[at])}" for at in cycle]
    return Anomaly(_kind([edge.kind for edge in why]), "\n".join(lines))


def _shortest_through(root: int, graph: _Graph, count: int) -> list[int]:
    """Return the cycle with the fewest commands through `root`, which is in one. Moments cost nothing."""
    came: dict[int, int] = {}
    queue = deque([(root, root)])
    while True:
        node, before = queue.popleft()
        if node in came:
            continue
        if node != root:
            came[node] = before
        for follower in graph[node]:
            if follower == root:
                path = [node]
                while path[-1] != root:
                    path.append(came[path[-1]])
                return [each for each in reversed(path) if each < count]
            if follower not in came:
                (queue.append if follower < count else queue.appendleft)((follower, node))


def _kind(kinds: list[_Kind]) -> str:
    """Return Adya's name for the cycle, in words."""
    skews = kinds.count(_Kind.RW)
    if skews > 1:
        name = "write skew"
    elif skews:
        name = "stale read"
    else:
        name = "circular reads" if _Kind.WR in kinds else "dirty order"
    return f"{name} against real time" if _Kind.TIME in kinds else name


def _because(first: str, second: str, edge: _Edge) -> str:
    key, element = _text(edge.key), _text(edge.element)
    if edge.kind is _Kind.TIME:
        return f"{first} returned before {second} was invoked"
    if edge.kind is _Kind.WW:
        return f"{first} appended {_text(edge.behind)} to {key}, and {second} {element} behind it"
    if edge.kind is _Kind.WR:
        return f"{first} appended {element} to {key}, and {second} read it"
    return f"{first} read {key} without {element}, which {second} appended"


def _described(one: Transaction) -> str:
    steps = [
        _list(step) if isinstance(step, Read) else f"{_text(step.key)} += {_text(step.element)}" for step in one.steps
    ]
    until = "unknown" if one.returned is None else str(one.returned)
    return f"{', '.join(steps)}  ({one.invoked} .. {until})"


def _list(read: Read) -> str:
    shown = "?" if read.elements is None else " ".join(map(_text, read.elements))
    return f"{_text(read.key)} = [{shown}]"


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
