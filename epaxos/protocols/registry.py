"""The protocols, each declared by one `ProtocolSpec`. Other modules ask the spec and never branch on a name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from epaxos.errors import ConfigError
from epaxos.imports import resolve
from epaxos.quorums import Flexible, flexible, quorums

if TYPE_CHECKING:
    from epaxos.execution.interface import Executor
    from epaxos.messages import Message
    from epaxos.protocols.interface import LogView, Protocol, ProtocolConfig, Random
    from epaxos.protocols.view import View

Factory = Callable[["ProtocolConfig", "Random", "LogView"], tuple["Protocol", "Executor"]]


class ProtocolSpec(NamedTuple):
    """The declaration of one protocol.

    Its code is named as `module:name` and loaded on first use, so that clients start quickly.
    """

    name: str
    """The value of `protocol` in `cluster.toml`."""
    protocol_class: str
    executor_class: str
    view_class: str
    has_leader: bool
    commit_quorum: Callable[[int], int]
    """Maps a cluster size to the replicas that a commit without conflicts waits for, coordinator or leader included."""
    codes: Collection[int]
    """The codes reserved for its messages. 36 to 39 are those of `protocols/leader`; the engine's begin at 192."""
    prefixes: Mapping[bytes, str]
    """Maps the first letter of its record keys to their contents. `storage.prefixes` has the letters that are taken."""
    seeds: Mapping[int, int]
    """Maps a cluster size to its share of the simulator's seeds. Without any, the protocol runs only if it is named."""
    contended: str = ""
    """If conflicts cost time: the name of a function from round trips to (fixed quorum, hot-key latencies)."""
    since: int = 1
    """The cluster version of its first release. Replicas that run it all know its messages, at any cluster version."""
    is_flexible: bool = False
    """True if its options are `quorums.commit_options`."""
    core: str = ""
    """If its options name a *fixed quorum*, the majority that decides hot keys: the function that reads its bitmap."""

    def quorums(self, n: int, options: bytes) -> Flexible:
        """Return the voters that a commit waits for, and those that a new leader or a recovery needs."""
        return flexible(n, options) if self.is_flexible else Flexible(self.commit_quorum(n), quorums(n).majority)

    def describe(self, voters: Sequence[str], options: bytes) -> str:
        """Return an epoch of this protocol in words."""
        text = f"{self.name} with the voters {' '.join(voters)}"
        if self.is_flexible and options:
            return f"{text} and a commit quorum of {self.quorums(len(voters), options).commit}"
        if self.core and (core := resolve(self.core)(options)):
            names = " ".join(name for lane, name in enumerate(voters) if core >> lane & 1)
            return f"{text} and the fixed quorum {names}"
        return text

    def build(self, config: ProtocolConfig, rng: Random, log: LogView) -> tuple[Protocol, Executor]:
        """Return the protocol at one replica, and the executor for its orders."""
        return resolve(self.protocol_class)(config, rng, log), resolve(self.executor_class)(config.n)

    def view(self) -> View:
        """Return the object that shows the protocol's state to people."""
        view: View = resolve(self.view_class)()
        return view

    def messages(self) -> dict[int, type[Message]]:
        """Return the messages between its replicas by code, the engine's included."""
        from epaxos.messages import FIRST_HINT, TABLE

        resolve(self.protocol_class)
        return {code: TABLE[code] for code in sorted(TABLE) if code in self.codes or code >= FIRST_HINT}


EPAXOS: Final = ProtocolSpec(
    name="epaxos",
    protocol_class="epaxos.protocols.epaxos.protocol:EPaxos",
    executor_class="epaxos.execution.graph:GraphExecutor",
    view_class="epaxos.protocols.epaxos.view:EPaxosView",
    has_leader=False,
    commit_quorum=lambda n: quorums(n).fast,
    contended="epaxos.protocols.epaxos.fixed_quorum:contended",
    core="epaxos.protocols.epaxos.kinds:fixed_quorum_of",
    codes=range(1, 32),
    prefixes={b"i": "instances", b"c": "batches", b"f": "what was forgotten", b"l": "reserved slots"},
    seeds={5: 7, 3: 14, 7: 1},
)
RAFT: Final = ProtocolSpec(
    name="raft",
    protocol_class="epaxos.protocols.raft.protocol:Raft",
    executor_class="epaxos.execution.total:TotalExecutor",
    view_class="epaxos.protocols.raft.view:RaftView",
    has_leader=True,
    commit_quorum=lambda n: quorums(n).majority,
    codes=range(32, 64),
    prefixes={b"f": "begin of the log", b"l": "entries", b"t": "term and vote"},
    seeds={5: 3, 3: 3},
)
_OF_LEADERS: Final = range(36, 40)
PAXOS: Final = RAFT._replace(
    name="paxos",
    protocol_class="epaxos.protocols.paxos.protocol:Paxos",
    view_class="epaxos.protocols.paxos.view:PaxosView",
    codes=(*_OF_LEADERS, *range(64, 80)),
    prefixes={b"f": "begin of the log", b"l": "votes", b"t": "promise"},
    seeds={5: 3, 4: 1, 3: 1},
    since=3,
    is_flexible=True,
)
VR: Final = RAFT._replace(
    name="vr",
    protocol_class="epaxos.protocols.vr.protocol:Vr",
    view_class="epaxos.protocols.vr.view:VrView",
    codes=(*_OF_LEADERS, *range(80, 96)),
    prefixes={b"f": "begin of the log", b"l": "entries", b"t": "view", b"h": "last normal view"},
    seeds={5: 1, 3: 3},
    since=3,
)
ZAB: Final = RAFT._replace(
    name="zab",
    protocol_class="epaxos.protocols.zab.protocol:Zab",
    view_class="epaxos.protocols.zab.view:ZabView",
    codes=(*_OF_LEADERS, *range(96, 112)),
    prefixes={b"f": "begin of the log", b"l": "entries", b"t": "accepted epoch", b"h": "current epoch"},
    seeds={5: 1, 3: 2},
    since=3,
)

PROTOCOLS: Final = {spec.name: spec for spec in (EPAXOS, RAFT, PAXOS, VR, ZAB)}
DEFAULT_PROTOCOL: Final = EPAXOS.name
BASELINES: Final = (EPAXOS.name, RAFT.name)
"""One protocol without a leader and one with. Comparisons take these unless they are told otherwise."""


def spec_of(name: str) -> ProtocolSpec:
    """Return the protocol of that name. Raises ConfigError for an unknown one."""
    if name not in PROTOCOLS:
        raise ConfigError(
            f"protocol {name!r} is unknown; this release has {', '.join(sorted(PROTOCOLS))}. "
            "Choose one of them, or install a newer release"
        )
    return PROTOCOLS[name]


def chosen(text: str) -> tuple[str, ...]:
    """Return the protocols in a list with commas, or every one for "all". Raises ConfigError for an unknown name."""
    names = PROTOCOLS if text == "all" else text.split(",")
    return tuple(dict.fromkeys(spec_of(name.strip()).name for name in names))


def build(name: str, config: ProtocolConfig, rng: Random, log: LogView) -> tuple[Protocol, Executor]:
    """Return the protocol of that name and its executor. Raises ConfigError for an unknown name."""
    return spec_of(name).build(config, rng, log)


def all_messages() -> dict[int, type[Message]]:
    """Return the messages of all protocols and of the engine, in the order of their codes."""
    return dict(sorted({each for spec in PROTOCOLS.values() for each in spec.messages().items()}))
