"""Reads the words of a scenario's commands: replicas, links, ids, durations, and which messages are meant."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from epaxos.command import Command
from epaxos.engine.sessions.stamps import SessionId
from epaxos.errors import EpaxosError, ProtocolError
from epaxos.ids import InstanceId, ReplicaId
from epaxos.kv.parse.commands import plan
from epaxos.kv.parse.items import Blocking, Foreign, Local, ParseLimits, Refused
from epaxos.node.config.limits import LimitsConfig
from epaxos.packing import check_packed
from epaxos.protocols.registry import all_messages
from epaxos.testing.byhand import LETTERS, InEpoch, InFlightMessage
from epaxos.testing.scenarios.names import ID, NAME
from epaxos.testing.scenarios.narrator import Narrator

_UNITS_US: Final = {"us": 1, "ms": 1_000, "s": 1_000_000}
_DURATION: Final = re.compile(r"([1-9][0-9]*)(us|ms|s)")
_LINK: Final = re.compile(r"([A-Z,]+|\*)->([A-Z,]+|\*)")
_MESSAGES: Final = {cls.__name__: cls for cls in (*all_messages().values(), InEpoch)}
_DAY_US: Final = 86_400_000_000


class ScenarioError(EpaxosError):
    """A scenario file is invalid, or asks for something impossible. The message says what is allowed."""


class Words:
    """The words of one command, taken one by one."""

    def __init__(self, narrator: Narrator, words: Sequence[str], options: Sequence[str]) -> None:
        """`options` are the keys that may stand anywhere as `key=value`."""
        self._narrator = narrator
        self._n = narrator.cluster.n
        self.options: dict[str, str] = {}
        self._rest: list[str] = []
        for word in words:
            key, equals, value = word.partition("=")
            if equals and key in options:
                self.options[key] = value
            else:
                self._rest.append(word)

    def __bool__(self) -> bool:
        return bool(self._rest)

    def take(self, what: str) -> str:
        """Return the next word. Raises ScenarioError if there is none."""
        if not self._rest:
            raise ScenarioError(f"{what} is missing")
        return self._rest.pop(0)

    def rest(self) -> list[str]:
        """Return all other words."""
        words, self._rest = self._rest, []
        return words

    def flag(self, word: str) -> bool:
        """Remove a word. Returns False if it is not there."""
        found = word in self._rest
        if found:
            self._rest.remove(word)
        return found

    def end(self) -> None:
        """Raise ScenarioError if a word is left."""
        if self._rest:
            raise ScenarioError(f"{' '.join(self._rest)!r} is too much")

    # -- kinds of words

    def replicas(self, text: str | None = None) -> list[ReplicaId]:
        """Return the replicas for letters with commas, or `*` for all."""
        text = self.take("a replica") if text is None else text
        if text == "*":
            return list(range(self._n))
        letters = text.split(",")
        for letter in letters:
            if len(letter) != 1 or letter not in LETTERS[: self._n]:
                raise ScenarioError(f"{letter!r} is not a replica; there are {', '.join(LETTERS[: self._n])}")
        return [LETTERS.index(letter) for letter in letters]

    def replica(self) -> ReplicaId:
        """Return the replica for one letter."""
        found = self.replicas()
        if len(found) != 1:
            raise ScenarioError("one replica is meant here")
        return found[0]

    def up(self) -> ReplicaId:
        """Return one replica that is running."""
        found = self.replica()
        if not self._narrator.cluster.sites[found].up:
            raise ScenarioError(f"{LETTERS[found]} is down")
        return found

    def down(self) -> ReplicaId:
        """Return one replica that is not running."""
        found = self.replica()
        if self._narrator.cluster.sites[found].up:
            raise ScenarioError(f"{LETTERS[found]} is up")
        return found

    def links(self) -> list[tuple[ReplicaId, ReplicaId]]:
        """Return the links for FROM->TO, each letters with commas or `*`."""
        word = self.take("a link, such as A->B,C")
        match = _LINK.fullmatch(word)
        if match is None:
            raise ScenarioError(f"{word!r} is not a link; write A->B, A->B,C, *->A or A->*")
        return [(a, b) for a in self.replicas(match[1]) for b in self.replicas(match[2]) if a != b]

    def name(self) -> str:
        """Return a new name for an id."""
        word = self.take("a name")
        if NAME.fullmatch(word) is None:
            raise ScenarioError(f"{word!r} is not a name; a name is a lower-case letter, then letters, digits or _")
        if word in self._narrator.words.names or word in self._narrator.submissions:
            raise ScenarioError(f"the name {word} is taken")
        return word

    def id(self) -> InstanceId:
        """Return the id for a name, or for a lane and a slot."""
        word = self.take("an id")
        known = self._narrator.words.names
        if word in known:
            return known[word]
        match = ID.fullmatch(word)
        if match is None or match[1] not in LETTERS[: self._n]:
            raise ScenarioError(f"{word!r} is not an id; known: {', '.join(known) or 'none'}, write others as A.1")
        return InstanceId(0, int(match[2]), LETTERS.index(match[1]))

    def session(self, word: str) -> tuple[SessionId, bool]:
        """Return the session of that name, and True if it is FIFO."""
        known = self._narrator.sessions
        if word not in known:
            raise ScenarioError(f"{word!r} is not a session; there are: {', '.join(known) or 'none'}")
        return known[word]

    def command(self) -> Command:
        """Return the command of the key-value machine that the remaining words form."""
        return parsed(self.rest())

    def next_is_duration(self) -> bool:
        """True if the next word is a duration."""
        return bool(self._rest) and _DURATION.fullmatch(self._rest[0]) is not None

    def timers(self) -> list[list[str]]:
        """Return the words of timers, which are separated by commas."""
        return [words.split() for words in " ".join(self.rest()).split(",") if words.strip()]


def parsed(words: Sequence[str]) -> Command:
    """Return a command of the key-value machine from the text that people type."""
    if not words:
        raise ScenarioError("a command is missing, such as SET k 1")
    found = plan([word.encode() for word in words], ParseLimits.of(LimitsConfig()))
    if isinstance(found, Refused):
        raise ScenarioError(found.reply.decode().strip().lstrip("-"))
    if isinstance(found, Local | Foreign):
        raise ScenarioError(f"{words[0]} is answered by the replica at hand, and nothing is replicated")
    return found.first if isinstance(found, Blocking) else found


def packed_of(text: str) -> bytes:
    """Return a run from hexadecimal digits."""
    try:
        packed = bytes.fromhex(text)
        check_packed(packed)
    except (ValueError, ProtocolError) as error:
        raise ScenarioError(f"run={text} is not a run: {error}") from None
    return packed


def duration_us(text: str) -> int:
    """Return the microseconds for a number with its unit."""
    match = _DURATION.fullmatch(text)
    us = 0 if match is None else int(match[1]) * _UNITS_US[match[2]]
    if not 0 < us <= _DAY_US:
        raise ScenarioError(f"{text!r} is not a duration up to a day; write 50us, 200ms or 5s")
    return us


def number(key: str, text: str, low: int, high: int) -> int:
    """Return the number of an option. Raises ScenarioError."""
    if not text.isdecimal() or not low <= int(text) <= high:
        raise ScenarioError(f"{key}={text} is not from {low} to {high}")
    return int(text)


def fitting(narrator: Narrator, words: Words, *, once: bool = False) -> list[InFlightMessage]:
    """Return the messages in flight that match FROM->TO [KIND [WORD…]].

    Each further word must stand in the message as `flights` shows it. With `once`, return the oldest of every link. A
    message without other words comes first, so that every message can be named.
    """
    links = words.links()
    wanted = words.rest()
    if wanted and wanted[0] != "*" and wanted[0] not in _MESSAGES:
        raise ScenarioError(f"{wanted[0]!r} is not a message; there are {', '.join(_MESSAGES)}")
    if wanted[:1] == ["*"]:
        del wanted[0]
    found = [
        flight
        for flight in narrator.cluster.flights
        if (flight.source, flight.target) in links and has_words(narrator.text(flight), wanted)
    ]
    if not once:
        return found
    oldest: dict[tuple[ReplicaId, ReplicaId], InFlightMessage] = {}
    for flight in sorted(found, key=lambda flight: narrator.text(flight).split() != wanted):
        oldest.setdefault((flight.source, flight.target), flight)
    return list(oldest.values())


def has_words(message: str, wanted: Sequence[str]) -> bool:
    """True if each word stands in a message, as it is shown, as often as it is wanted."""
    words = message.split()
    return all(wanted.count(word) <= words.count(word) for word in wanted)


def under_way(narrator: Narrator, words: Words, *, once: bool = False) -> list[InFlightMessage]:
    """As `fitting`. Raises ScenarioError if there is none."""
    found = fitting(narrator, words, once=once)
    if not found:
        there = "; ".join(narrator.messages(narrator.cluster.flights))
        raise ScenarioError(f"no such message is under way; there are: {there or 'none'}")
    return found


Run = Callable[[Narrator, Words], Iterator[str]]


class Usage(NamedTuple):
    """The words of a command, and what it does."""

    words: str
    about: str
    options: tuple[str, ...] = ()
    """Keys that may stand anywhere as `key=value`."""


class Verb(NamedTuple):
    """A command and the function that runs it."""

    usage: Usage
    packed: Run
