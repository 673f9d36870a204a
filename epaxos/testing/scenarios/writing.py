"""Writes a scenario file from events: counterexamples of the model, recordings of the simulator.

The events are in `testing/events.py`. They are played while they are written, so that the file can name ids after their
commands and show what comes of each event. A message may be delivered as often as the events say.
"""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from epaxos.command import READ, Command
from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.packing import pack_commands, unpack_commands
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.testing.byhand import LETTERS, SECRET
from epaxos.testing.events import (
    Act,
    Cancel,
    Corrupt,
    Crash,
    Deliver,
    DiskBehind,
    DiskSpace,
    Drop,
    EndScrub,
    Event,
    Find,
    Hear,
    HoldDisk,
    HoldTurns,
    Line,
    LinkDown,
    LinkUp,
    Measure,
    Restart,
    SetWall,
    StaleRead,
    Submit,
    Sync,
    Turn,
    Wake,
)
from epaxos.testing.scenarios.arguments import ScenarioError, has_words, parsed
from epaxos.testing.scenarios.commands import SWITCHES, USUAL, act, begin
from epaxos.testing.scenarios.files import QUIET, Block
from epaxos.testing.scenarios.names import command_text
from epaxos.testing.scenarios.narrator import Narrator

_NAMES: Final = "xyzwvutsr"


def write_scenario(
    n: int,
    events: Sequence[Event],
    *,
    story: str,
    protocol: str = "epaxos",
    settings: Mapping[str, Any] | None = None,
) -> str:
    """Return the file of these events among `n` replicas, with what comes of each, and whether the replicas agree at
    the end.

    `story` becomes the comment at its head. `settings` are further ones of `ByHand`. If an event cannot be replayed (a
    model may be freer than an engine), the file says so there and ends. Raises ScenarioError for an impossible cluster.
    """
    opening = _cluster_line(n, protocol, settings or {})
    writer = _Writer(begin(opening.split()), [*(f"# {line}".rstrip() for line in story.splitlines()), opening])
    try:
        for at, event in enumerate(events):
            writer.write(event, events[at + 1 :])
        for view in ("history", "agreement"):
            writer.line(view)
    except ScenarioError as error:
        writer.tell([f"does not replay: {error}"])
    return "\n\n".join(block.text() for block in writer.blocks) + "\n"


def _cluster_line(n: int, protocol: str, settings: Mapping[str, Any]) -> str:
    """Return the `cluster` line, without settings that have their default."""
    words = [f"cluster {n}"]
    if protocol != DEFAULT_PROTOCOL:
        words.append(f"protocol={protocol}")
    for key, usual in USUAL.items():
        value = settings.get(key, usual)
        if value == usual:
            continue
        if key == "retry_us":
            words.append(f"retry={_time(value)}")
        elif key == "preferred":
            words.append(f"preferred={LETTERS[value]}")
        elif key == "options":
            words.append(f"options={','.join(map(str, value))}")
        elif key in SWITCHES:
            words.append(key)
        else:
            words.append(f"{key}={value}")
    return " ".join(words)


class _Writer:
    """The blocks so far. Commands without output share a block with the next one that has some."""

    def __init__(self, narrator: Narrator, head: list[str]) -> None:
        self._narrator = narrator
        self._names: dict[int, str] = {}
        self._open = False
        self.blocks = [Block(head=head, commands=[(0, [])], expected=[QUIET])]

    def write(self, event: Event, later: Sequence[Event]) -> None:
        """Write an event. Raises ScenarioError if that is not possible."""
        for line in self._lines(event, later):
            self.line(line)

    def line(self, text: str) -> None:
        """Write and run a command. Raises ScenarioError if it cannot run."""
        if not self._open:
            self.blocks.append(Block())
        block, self._open = self.blocks[-1], True
        block.head.append(text)
        block.commands.append((0, []))
        block.expected = [QUIET]
        lines = act(self._narrator, shlex.split(text))
        if lines:
            self.tell(lines)

    def tell(self, lines: list[str]) -> None:
        """Write the output of a block, which ends it."""
        self.blocks[-1].expected = lines
        self._open = False

    def _lines(self, event: Event, later: Sequence[Event]) -> Iterator[str]:
        match event:
            case Submit():
                yield self._submit(event)
            case StaleRead(site, number, packed, connection_id):
                yield f"stale {LETTERS[site]} {self._name(number)} stream={connection_id} {_command(packed)}"
            case Cancel(site, number, only):
                yield f"cancel {LETTERS[site]} {self._names[number]}" + ("" if only is None else f" only={only}")
            case Deliver(source, target, message):
                words = self._message(source, target, message)
                if event in later:
                    yield f"dup {words}"
                yield f"deliver {words} once"
            case Drop(source, target, message):
                yield f"drop {self._message(source, target, message)} once"
            case Turn():
                yield self._turn(event)
            case Wake(site, timer):
                yield f"wake {LETTERS[site]} {self._narrator.words.timer(timer)}"
            case Act(verb, site, id_):
                yield f"{verb} {LETTERS[site]} {self._narrator.words.id(id_)}"
            case SetWall(site, wall_us):
                yield f"wall {LETTERS[site]} {wall_us}"
            case Corrupt() | Find() | EndScrub():
                yield _of_damage(event)
            case Line(text):
                yield text
            case _:
                yield _of_a_site(event)

    def _submit(self, event: Submit) -> str:
        words = ["submit", LETTERS[event.site], self._name(event.number)]
        if event.stream is not None:
            words.append(f"stream={event.stream}")
        if event.timeout_us is not None:
            words.append(f"timeout={_time(event.timeout_us)}")
        return " ".join([*words, _command(event.run)])

    def _name(self, number: int) -> str:
        """Return a name for a new submission."""
        known = len(self._names)
        name = self._names[number] = _NAMES[known] if known < len(_NAMES) else f"i{known}"
        return name

    def _turn(self, event: Turn) -> str:
        site, after_us, timers = event
        set_there = [timer for _, timer in self._narrator.cluster.sites[site].engine.timers() if timer in timers]
        words = ", ".join(map(self._narrator.words.timer, set_there))
        return " ".join(["turn", LETTERS[site], *([_time(after_us)] if after_us else []), *([words] if words else [])])

    def _message(self, source: ReplicaId, target: ReplicaId, message: Message) -> str:
        """Return as few words as select this message among those in flight on its link, or else all of them."""
        whole = self._narrator.words.message(message)
        flights = self._narrator.cluster.pick(source=source, target=target)
        there = [self._narrator.words.message(flight.message) for flight in flights]
        words = whole.split()
        for few in (words[:1], words[:2]):
            if next((text for text in there if has_words(text, few)), None) == whole:
                words = few
                break
        return f"{LETTERS[source]}->{LETTERS[target]} {_quoted(words)}"


def _of_a_site(
    event: HoldDisk | HoldTurns | Sync | DiskBehind | DiskSpace | Crash | Restart | LinkUp | LinkDown | Measure | Hear,
) -> str:
    """Return the line of an event that needs no names."""
    site = LETTERS[event.site]
    match event:
        case HoldDisk():
            return f"hold-disk {site}"
        case HoldTurns():
            return f"hold-turns {site}"
        case Sync(_, write_batches):
            return f"sync {site} groups={write_batches}"
        case DiskBehind(_, percent):
            return f"backlog {site} {percent}"
        case DiskSpace(_, megabytes):
            return f"room {site} {megabytes}"
        case Crash(_, keep):
            return f"crash {site}{f' keep={keep}' if keep else ''}"
        case Restart(_, alone):
            return f"restart {site}{' alone' if alone else ''}"
        case LinkUp(_, peer):
            return f"link-up {site}->{LETTERS[peer]}"
        case LinkDown(_, peer):
            return f"link-down {site}->{LETTERS[peer]}"
        case Measure(_, peer, rtt_us, backlog_us, sent_bytes, queue_bytes):
            options = {"backlog": backlog_us and _time(backlog_us), "sent": sent_bytes, "queued": queue_bytes}
            words = "".join(f" {name}={value}" for name, value in options.items() if value)
            return f"rtt {site}->{LETTERS[peer]} {_time(rtt_us)}{words}"
        case Hear(_, peer, is_sending):
            return f"hear {site}->{LETTERS[peer]}{' sending' * is_sending}"


def _of_damage(event: Corrupt | Find | EndScrub) -> str:
    site = LETTERS[event.site]
    match event:
        case Corrupt(_, key, flaw):
            return f"spoil {site} key={key.hex()} {'undo' if flaw is None else f'flaw={flaw.value}'}"
        case Find(_, key):
            return f"find {site} key={key.hex()}"
        case EndScrub(_, is_whole):
            return f"end-scrub {site}{'' if is_whole else ' failed'}"


def _command(packed: bytes) -> str:
    """Return a run as people type it if that gives the same command, else its bytes."""
    commands = unpack_commands(packed)
    text = command_text(commands[0])
    if len(commands) == 1 and pack_commands(SECRET, [_untagged(commands[0])]) == _typed(text):
        return text
    return f"run={packed.hex()}"


def _untagged(command: Command) -> Command:
    """Return the command without the payload of a read. The simulator makes reads unique by it, and the machine ignores
    it."""
    return tuple(entry._replace(payload=b"") if entry.flags & READ else entry for entry in command)


def _typed(text: str) -> bytes | None:
    try:
        return pack_commands(SECRET, [parsed(shlex.split(text))])
    except ScenarioError:
        return None


def _time(us: int) -> str:
    for unit, size in (("s", 1_000_000), ("ms", 1_000)):
        if us % size == 0:
            return f"{us // size}{unit}"
    return f"{us}us"


def _quoted(words: Iterable[str]) -> str:
    return " ".join(word if set(word) <= _PLAIN else shlex.quote(word) for word in words)


_PLAIN: Final = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789=.,{}()_-:;")
