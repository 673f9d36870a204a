"""The notation for runs of the specification that are written by hand.

A cluster is "n core", then "instance coordinator kind [initDep]" for each instance, with commas between them. All
instances conflict. A kind is one of these:

- `immediate` or `unanimous`;
- `outsider`: immediate, and naming the core;
- `checkpoint`: immediate, with its initDep as low watermark;
- the order quorum of a voted instance.

Among three replicas the witnesses are the coordinator and the replica before it: A and C for an instance of A. The
proof holds for any choice. An earlier release owns ballot 2.

A step is an action with its arguments, and ends with a semicolon. Several replicas in the place of one repeat the step.
A value is `nop`, `-`, or the instances that it covers. `vote_in Q x b v` lets Q vote, and its first replica decide.
"""

from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import combinations
from typing import Final, NamedTuple

from tests.proof.interpreter import NOP, Guard, Interpreter, Value

BALLOTS: Final = 3


class Edit(NamedTuple):
    """A change of the specification's text."""

    old: str
    new: str


class Reachable(NamedTuple):
    """A run that the specification allows."""

    cluster: str
    steps: str
    decision: str
    """The value that x is decided as."""


class Unsafe(NamedTuple):
    """A run that breaks a theorem once a guard is removed or the text is edited."""

    change: Guard | Edit
    cluster: str
    steps: str
    theorem: str


def value(word: str) -> Value:
    """Return the value that a word stands for."""
    return NOP if word == "nop" else frozenset(word.strip("-"))


def _replicas(word: str) -> frozenset[int]:
    return frozenset(ord(letter) - ord("A") for letter in word)


def _subsets(items: Collection[Hashable]) -> list[frozenset[Hashable]]:
    return [frozenset(some) for size in range(len(items) + 1) for some in combinations(items, size)]


def begin(cluster: str, text: str = "", without: Guard | None = None) -> Interpreter:
    """Return the first state of a cluster. `text` and `without` are as in `Interpreter`."""
    (n, core), *instances = map(str.split, cluster.split(","))
    kinds = {x: kind for x, _, kind, *_ in instances}
    init_deps = {x: value("".join(rest)) for x, _, _, *rest in instances}
    lanes = {x: min(_replicas(letter)) for x, letter, *_ in instances}
    pairs = {x: frozenset([lanes[x], (lanes[x] - 1) % 3]) for x in kinds if n == "3" and kinds[x] != "outsider"}
    given = {
        "Instance": list(kinds),
        "Ballot": range(BALLOTS),
        "Value": [NOP, *_subsets(kinds)],
        "Set": _subsets(range(int(n))),
        "coordinator": lanes.get,
        "required_acceptors": lambda x: pairs.get(x, frozenset(range(int(n)))),
        "outdated": lambda x, b: b == 2,
        "conflict": lambda x, y: x != y,
        "init": init_deps.get,
        "watermark": init_deps.get,
        "checkpoint": lambda x: kinds[x] == "checkpoint",
        "immediate": lambda x: kinds[x] in ("immediate", "outsider", "checkpoint"),
        "names_core": lambda x: kinds[x] == "outsider",
        "unanimous": lambda x: kinds[x] == "unanimous",
        "order_quorum": lambda x: _replicas(kinds[x] if kinds[x].isupper() else core),
    }
    return Interpreter(int(n), _replicas(core), given, text, without)


_READERS: Final[dict[str, Callable[[str], object]]] = {"Set": _replicas, "Instance": str, "Ballot": int, "Value": value}


def calls(spec: Interpreter, steps: str) -> Iterator[tuple[str, list[object]]]:
    """Yield each action of the steps with its arguments."""
    for action, *words in _expanded(steps):
        sorts = spec.sorts(action)
        rest = [_READERS[sort](word) for sort, word in zip(sorts, words, strict=True) if sort != "Replica"]
        if sorts[0] == "Replica":
            yield from ((action, [replica, *rest]) for replica in sorted(_replicas(words[0])))
        else:
            yield action, rest


def _expanded(steps: str) -> Iterator[list[str]]:
    for words in filter(None, map(str.split, steps.split(";"))):
        if words[0] == "vote_in":
            yield ["cast_vote", *words[1:]]
            yield ["decide_by_votes", words[1][0], *words[2:], words[1]]
        else:
            yield words


def play(spec: Interpreter, steps: str) -> Interpreter:
    """Take the steps, and return the state after them. Raises Refused."""
    for action, args in calls(spec, steps):
        spec.do(action, *args)
    return spec
