"""The trace of a run: one canonical line for each event, always hashed, and kept or printed on demand.

Two runs of one seed have the same hash, under any hash seed of the interpreter and with either version. Lines therefore
hold only numbers and names, never addresses or the order of a set.
"""

import hashlib
from collections.abc import Callable

Sink = Callable[[str], None]


class Trace:
    """The lines of one run. `sink`, if given, gets each line as it happens."""

    def __init__(self, sink: Sink | None = None) -> None:
        self.verbose = sink is not None
        """True if the trace is read. Details are worth their cost only then."""
        self._sink = sink
        self._lines: list[str] = []

    def line(self, text: str) -> None:
        """Record an event of the run."""
        self._lines.append(text)
        if self._sink is not None:
            self._sink(text)

    def detail(self, text: str) -> None:
        """Write a detail for readers. It is not part of the hash."""
        if self._sink is not None:
            self._sink("    " + text)

    def digest(self) -> str:
        """Return the hash of all lines so far, in hexadecimal."""
        text = "".join(f"{line}\n" for line in self._lines)
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
