"""What the simulator reads of a protocol with a leader: neutral notes in place of its messages and records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol as Interface

from epaxos.command import Payload
from epaxos.messages import Message
from epaxos.protocols.interface import LogView
from epaxos.protocols.view import View


class Leads(NamedTuple):
    """The sender leads `term`, and has committed up to the index `commits`."""

    term: int
    commits: int
    entries: Mapping[int, int]
    """index -> the term that first proposed the entry, as far as the message shows the sender's log."""


class Holds(NamedTuple):
    """The sender tells the leader of `term` that its disk holds the log up to `upto`."""

    term: int
    upto: int
    is_certain: bool = True
    """False for a hint: these entries may differ from the leader's, and may be replaced."""


class LeaderView(View, Interface):
    """The view of a protocol with a leader. The simulator also reads `term`, `durable` and `copies` of its status."""

    def note(self, message: Message) -> Leads | Holds | None:
        """Return what a message says about its sender."""

    def stored_term(self, log: LogView) -> int:
        """Return the highest term on a disk."""

    def stored_entry(self, log: LogView, index: int) -> tuple[int, Payload] | None:
        """Return the term and payload of an entry on a disk."""

    def snapshot_index(self, log: LogView) -> int:
        """Return the index up to which the log on a disk is compacted."""
