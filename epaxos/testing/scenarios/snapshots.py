"""The commands of scenario files that damage, discard and show snapshots. `commands.py` lists them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from epaxos.errors import ConfigError
from epaxos.messages import Part
from epaxos.testing.byhand import LETTERS
from epaxos.testing.scenarios.arguments import ScenarioError, Words, under_way
from epaxos.testing.scenarios.narrator import Narrator


def damage(narrator: Narrator, words: Words) -> Iterator[str]:
    """Change the state of one replica."""
    narrator.cluster.damage(words.up(), words.command())
    return iter(())


def garble(narrator: Narrator, words: Words) -> Iterator[str]:
    """Flip the last bit of parts in flight."""
    flights = under_way(narrator, words)
    for flight in flights:
        part = flight.message
        if not isinstance(part, Part):
            raise ScenarioError("only a Part can be garbled")
        flight.message = replace(part, data=part.data[:-1] + bytes([part.data[-1] ^ 1]))
    return narrator.messages(flights, "garbled: ")


def reset(narrator: Narrator, words: Words) -> Iterator[str]:
    """Discard the state of a replica that is down, or give it back. Yield the reason if that is refused."""
    i = words.down()
    try:
        narrator.cluster.reset_state(i, undo=words.flag("undo"))
    except ConfigError as error:
        return iter([f"{LETTERS[i]}  is refused: {error}"])
    return iter(())


def show(narrator: Narrator, words: Words) -> Iterator[str]:
    """Yield a line for each running replica. Each fetched snapshot begins an incarnation."""
    for i, site in enumerate(narrator.cluster.sites):
        if site.up:
            checkpoints = site.engine.checkpoints
            held = " ".join(str(head.number) for head in checkpoints.snapshots.heads)
            yield (
                f"{LETTERS[i]}  checkpoint={checkpoints.number} snapshots={{{held}}} compacted={checkpoints.compacted}"
                f" incarnation={site.incarnation}{' fetching' * checkpoints.needs_snapshot}"
            )
