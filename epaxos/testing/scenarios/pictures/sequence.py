"""The events of a scenario as a sequence diagram. A message is drawn when it arrives, and not when it is sent.

The diagram leaves out the states of replicas, a lost message of which a copy arrives somewhere, and what `settle`
delivers a second time. Of a `heal` it shows only what clients got, as the scenario's own output does.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from epaxos.ids import ReplicaId
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import Note
from epaxos.testing.byhand import LETTERS, InFlightMessage
from epaxos.testing.scenarios import commands
from epaxos.testing.scenarios.narrator import Narrator
from epaxos.testing.scenarios.pictures.labels import label, of_id, of_message

_UNSAID: Final = {
    *("deliver", "exchange", "drop", "drop-all", "dup", "settle"),  # arrows show them
    *("submit", "stale", "open", "end", "checkpoint", "switch"),  # the client's command shows them
    *("plan", "core", "name", "rtt", "hear", "clock", "report"),  # they only set the scene
    *("state", "disk", "snapshots", "flights", "timers", "log", "history", "agreement", "epochs"),
}
"""The commands that get no note of their own."""
_BRIEF: Final = {"heal", "among"}
"""The commands that may let seconds pass, with all their heartbeats."""
_PHRASES: Final = {
    "fast_commit": "commits {id} on the fast path",
    "slow_commit": "commits {id} on the slow path",
    "recover value": "keeps the command of {id}",
    "recover nop": "proposes NOP for {id}",
    "commit": "",
    "term": "",
}
"""The event of a protocol's note, perhaps with its detail -> its text. Other notes are shown as they are."""


class _Arrow(NamedTuple):
    flight: InFlightMessage
    is_lost: bool
    is_chosen: bool = False
    """True if a command of the file has named the message, so that it matters even as a repetition."""


class _Cause(NamedTuple):
    """A command of the file, or of a client."""

    site: ReplicaId | None
    text: str
    is_brief: bool = False


@dataclass
class _Effects:
    """What has happened at one replica since the last arrow or cause."""

    site: ReplicaId
    epoch: int
    notes: Sequence[Note] = ()
    sccs: Sequence[SccIds] = ()
    outcomes: list[str] = field(default_factory=list)


_Step = _Arrow | _Cause | _Effects


class _Seen(NamedTuple):
    """How much of a replica's life the timeline has."""

    incarnation: int = 0
    notes: int = 0
    sccs: int = 0


class SequenceDiagram:
    """Runs the commands of a scenario, and keeps what they cause. Ids get their names late, so texts are made last."""

    def __init__(self) -> None:
        self.narrator: Narrator | None = None
        self._steps: list[_Step] = []
        self._verb = ""
        self._flights: list[InFlightMessage] = []
        self._seen: dict[ReplicaId, _Seen] = {}
        self._replies: dict[str, int] = {}
        """For each submission, the number of its replies that are among the steps."""
        self._stops = 0

    def act(self, narrator: Narrator, words: Sequence[str]) -> list[str]:
        """As `commands.act`."""
        self.narrator = narrator
        self._verb = words[0]
        narrator.cluster.before_delivery = self._arrives
        if self._verb not in _UNSAID:
            self._steps.append(_Cause(_subject(narrator, words), " ".join(words), self._verb in _BRIEF))
        lines = commands.act(narrator, words)
        self._look()
        return lines

    def _arrives(self, flight: InFlightMessage) -> None:
        assert self.narrator is not None
        if self._verb not in _BRIEF:
            self._look()
            is_down = not self.narrator.cluster.sites[flight.target].up
            self._steps.append(_Arrow(flight, is_lost=is_down, is_chosen=self._verb != "settle"))
        self._flights = [each for each in self._flights if each is not flight]

    def _look(self) -> None:
        """Add what has happened since the last look."""
        assert self.narrator is not None
        cluster = self.narrator.cluster
        for each in self.narrator.submissions.values():
            if each.name not in self._replies:
                self._replies[each.name] = 0
                self._steps.append(_Cause(each.site, f"client: {each.name} = {each.text}"))
        under_way = set(cluster.flights)
        self._steps += [_Arrow(each, is_lost=True) for each in self._flights if each not in under_way]
        self._flights = list(cluster.flights)
        found = (self._effects(self.narrator, i) for i in range(cluster.n))
        self._steps += [each for each in found if each.notes or each.sccs or each.outcomes]
        self._stops = len(cluster.stopped)

    def _effects(self, narrator: Narrator, i: ReplicaId) -> _Effects:
        site = narrator.cluster.sites[i]
        seen = self._seen.get(i, _Seen())
        if seen.incarnation != site.incarnation:
            seen = _Seen(site.incarnation, sccs=site.replayed)
        self._seen[i] = _Seen(site.incarnation, len(site.notes), len(site.sccs))
        effects = _Effects(i, site.engine.epoch)
        if self._verb not in _BRIEF:
            effects.notes = site.notes[seen.notes :]
            effects.sccs = site.sccs[seen.sccs :]
        for each in narrator.submissions.values():
            if each.site == i:
                replies = each.received()
                effects.outcomes += [f"answers {each.name}: {reply}" for reply in replies[self._replies[each.name] :]]
                self._replies[each.name] = len(replies)
        effects.outcomes += [f"stops: {why}" for at, why in narrator.cluster.stopped[self._stops :] if at == i]
        return effects

    def diagram(self) -> str:
        """Return the sequence diagram of the commands so far."""
        assert self.narrator is not None
        letters = LETTERS[: self.narrator.cluster.n]
        lines = [f"participant {letter}" for letter in letters]
        rows = _rows(self.narrator, _without_idle_ends(self._steps))
        for (head, _), alike in groupby(rows, key=lambda row: (row.head, row.is_cause)):
            texts = [text for row in alike for text in row.texts]
            if head.startswith("Note"):
                lines.append(f"{head}: {label(*texts)}")
            else:
                lines += [f"{head}: {label(text)}" for text in texts]
        return "\n    ".join(["sequenceDiagram", *lines])


def _subject(narrator: Narrator, words: Sequence[str]) -> ReplicaId | None:
    """Return the replica at which a command acts, such as A for `crash A` and `link-down A->B`, if there is one."""
    letter = words[1].partition("->")[0] if len(words) > 1 else ""
    return {each: i for i, each in enumerate(LETTERS[: narrator.cluster.n])}.get(letter)


def _without_idle_ends(steps: Sequence[_Step]) -> Sequence[_Step]:
    """Return the steps without a `heal` that only starts the cluster, or that only lets it converge at the end."""
    telling = [at for at, step in enumerate(steps) if not (isinstance(step, _Cause) and step.is_brief)]
    return steps[telling[0] : telling[-1] + 1] if telling else ()


class _Row(NamedTuple):
    """A line of the diagram: the part before the colon, and the lines of its label."""

    head: str
    texts: Sequence[str]
    is_cause: bool = False


def _rows(narrator: Narrator, steps: Sequence[_Step]) -> Iterator[_Row]:
    arrows = (step for step in steps if isinstance(step, _Arrow))
    texts = {arrow.flight: of_message(narrator, arrow.flight) for arrow in arrows}
    arrivals = (step.flight for step in steps if isinstance(step, _Arrow) and not step.is_lost)
    told = {(flight.source, texts[flight]) for flight in arrivals}  # the messages of which some copy is drawn
    drawn: set[_Row] = set()
    for step in steps:
        match step:
            case _Arrow(flight, is_lost=True):
                if (flight.source, texts[flight]) not in told:
                    told.add((flight.source, texts[flight]))
                    yield _Row(f"{LETTERS[flight.source]}--x{LETTERS[flight.target]}", [f"{texts[flight]} (lost)"])
            case _Arrow(flight, is_chosen=is_chosen):
                row = _Row(f"{LETTERS[flight.source]}->>{LETTERS[flight.target]}", (texts[flight],))
                if is_chosen or row not in drawn:
                    drawn.add(row)
                    yield row
            case _Cause(None, text):
                yield _Row(f"Note over A,{LETTERS[narrator.cluster.n - 1]}", [text], is_cause=True)
            case _Cause(int(site), text):
                yield _Row(f"Note over {LETTERS[site]}", [text], is_cause=True)
            case _Effects() if said := [*_said(narrator, step), *step.outcomes]:
                yield _Row(f"Note over {LETTERS[step.site]}", said)


def _said(narrator: Narrator, effects: _Effects) -> Iterator[str]:
    """Yield the notes of the protocol and the executions at a replica."""
    for note in effects.notes:
        id_ = "" if note.id is None else narrator.words_of(effects.epoch).id(note.id)
        phrase = _PHRASES.get(f"{note.event} {note.detail}", _PHRASES.get(note.event))
        if phrase is None:
            yield " ".join(filter(None, (note.event.replace("_", " "), id_))) + (note.detail and f": {note.detail}")
        elif phrase:
            yield phrase.format(id=id_)
    for scc in effects.sccs:
        names = ", ".join(of_id(narrator, id_) for id_ in scc)
        yield f"executes {names}" + " as one group" * (len(scc) > 1)
