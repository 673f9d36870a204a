"""Draws a scenario as two Mermaid diagrams: its messages over time (`sequence`), and its decisions (`graph`).

A picture shows what happens when the commands run, whatever output the file expects.
"""

from typing import NamedTuple

from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.files import parse, play
from epaxos.testing.scenarios.pictures.graph import graph
from epaxos.testing.scenarios.pictures.sequence import SequenceDiagram


class Picture(NamedTuple):
    """The sources of the diagrams of one scenario."""

    messages: str
    graph: str


def draw(text: str, origin: str) -> Picture:
    """Run the text of a scenario file, and draw it. Raises ScenarioError with `origin` and the line."""
    timeline = SequenceDiagram()
    try:
        for _ in play(parse(text), timeline.act):
            pass
        if timeline.narrator is None:
            raise ScenarioError("nothing happens in it, so there is nothing to draw")
    except ScenarioError as error:
        raise ScenarioError(f"{origin}: {error}") from None
    return Picture(timeline.diagram(), graph(timeline.narrator))


def fenced(diagram: str) -> str:
    """Return a diagram as a block of Markdown."""
    return f"```mermaid\n{diagram}\n```"
