"""The model of one cluster: its hosts, its data, and the voters and leases that the reported outcomes allow."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from epaxos.node.membership.change import ChangeRequest
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Ledger, Violation


class Shape(NamedTuple):
    """The voters and the protocol of an epoch."""

    voters: tuple[tuple[str, str], ...]
    """Pairs of a name and a disk, sorted."""
    protocol: str
    commit_quorum: int | None = None
    """None stands for a majority."""

    def __str__(self) -> str:
        return f"{self.protocol} with {' '.join(f'{name}:{disk[:4]}' for name, disk in self.voters)}"

    @property
    def disks(self) -> set[str]:
        """The disks that vote."""
        return {disk for _, disk in self.voters}

    @property
    def needed(self) -> int:
        """The number of voters that serve in any case: they can elect and commit."""
        n = len(self.voters)
        return max(n // 2 + 1, n + 1 - (self.commit_quorum or n))

    def after(self, change: ChangeRequest, directories: Mapping[str, str]) -> Iterator[Shape]:
        """Yield each shape that a change may lead to. `directories` maps all disks to their names."""
        staying = [(name, disk) for name, disk in self.voters if name not in change.remove]
        if len(staying) + len(change.remove) != len(self.voters) or any(name in change.add for name, _ in staying):
            return
        learners = [(name, disk) for disk, name in directories.items() if disk not in self.disks]
        for added in product(*([each for each in learners if each[0] == name] for name in change.add)):
            voters = tuple(sorted((*staying, *added)))
            kept = self.commit_quorum if len(voters) == len(self.voters) else None
            yield Shape(voters, change.protocol or self.protocol, change.quorum if change.protocol else kept)


class Entry(NamedTuple):
    """The value of a key, or the end of a long one."""

    value: bytes
    expires: bool


@dataclass
class Shelf:
    """The keys under one prefix, by the rest of their names."""

    prefix: str
    entries: dict[str, Entry] = field(default_factory=dict)
    tokens: dict[str, int] = field(default_factory=dict)
    """The last token of each counter."""


Table = dict[str, tuple[str, ...]]
"""A lease table: the holders of each prefix. Without a name, every voter holds it."""


@dataclass(eq=False)
class Cluster:
    """One cluster, from its bootstrap or its restore on."""

    ledger: Ledger
    hosts: list[Host]
    """The hosts that are set up for it: voters, learners and removed replicas."""
    id: str = ""
    """The `cluster_id` in new files, if they have one."""
    shapes: list[Shape] = field(default_factory=list)
    """Every shape that it may have now or by a pending change. An unknown outcome adds one."""
    directories: dict[str, str] = field(default_factory=dict)
    """The replica's name for each disk that it has ever had."""
    stateless: set[str] = field(default_factory=set)
    """The disks whose state was reset, and that have not served since."""
    tables: list[Table] = field(default_factory=lambda: [{}])
    """Every lease table that it may have. An unknown outcome adds one."""
    backup: Path | None = None
    """The last backup that was taken from it."""
    shelf: Shelf | None = None
    """The keys besides the ledger, while all outcomes are known."""

    def begin(self, protocol: str) -> None:
        """Take note that all its hosts vote."""
        self.shapes = [Shape(tuple(sorted((host.name, host.disk) for host in self.hosts)), protocol)]

    @property
    def voters(self) -> list[Host]:
        """The hosts whose disks certainly vote."""
        return [host for host in self.hosts if all(host.disk in shape.disks for shape in self.shapes)]

    @property
    def listed(self) -> list[Host]:
        """The hosts that a new file lists: those that may vote or have a voter's name. The voters come last."""
        names = {name for shape in self.shapes for name, _ in shape.voters}
        return [*(host for host in self.hosts if host.name in names), *self.voters]

    @property
    def names(self) -> list[str]:
        """The names of the voters, as the operator last knew them."""
        return [name for name, _ in self.shapes[0].voters]

    def has_quorum(self, hosts: Iterable[Host], *, needs_state: bool = True) -> bool:
        """True if these hosts suffice to serve in every possible shape, and one of their voters has a state."""
        disks = {host.disk for host in hosts}
        present = [(shape, shape.disks & disks) for shape in self.shapes]
        stateless = self.stateless if needs_state else set()
        return all(len(voters) >= shape.needed and voters - stateless for shape, voters in present)

    def changed(self, change: ChangeRequest, *, is_certain: bool) -> None:
        """Take note of a change that was done, or whose outcome is unknown. Raises Violation."""
        self.directories |= {host.disk: host.name for host in self.hosts if host.disk}
        following = [each for shape in self.shapes for each in shape.after(change, self.directories)]
        if is_certain and not following:
            raise Violation(f"an impossible change was reported as done: {change}, on {self.shapes[0]}")
        self.shapes = list(dict.fromkeys(following if is_certain else [*self.shapes, *following]))

    def confirm(self, members: Mapping[str, Any]) -> None:
        """Take the table of members that a finished change has printed. Raises Violation."""
        voters = sorted((row["name"], row["disk"]) for row in members["members"] if row["role"] == "voter")
        shown = Shape(tuple(voters), members["protocol"])
        fitting = [shape for shape in self.shapes if shape.protocol == shown.protocol and _fit(shape.voters, voters)]
        if not fitting:
            expected = " or ".join(map(str, self.shapes))
            raise Violation(f"the members contradict the reported outcomes: {shown}, not {expected}")
        commit = members["quorums"]["commit"]
        self.shapes = [fitting[0]._replace(commit_quorum=commit if 2 * commit <= len(voters) else None)]


def _fit(voters: Sequence[tuple[str, str]], shown: Sequence[tuple[str, str]]) -> bool:
    """True if a table shows these voters. It has no disk for an initial member that its replica has never met."""
    pairs = zip(voters, shown, strict=False)
    return len(voters) == len(shown) and all(row in ((name, disk), (name, "")) for (name, disk), row in pairs)
