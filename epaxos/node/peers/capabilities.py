"""The capabilities of the voters: the calls that each one's state machine can apply, as far as this replica knows.

A `DescribedMachine` gives its capabilities as bytes, which travel in the replica's `Report`. `objects/deploys.py`
writes and reads them, to reject a call that a voter could not run. The last capabilities of each voter are stored, so
that they still count after a restart while that voter is down.
"""

from collections.abc import Callable
from typing import Final

import cbor2

from epaxos.engine.submission import SaveRecord
from epaxos.node.peers.rollback_check import RollbackCheck
from epaxos.protocols.interface import LogView
from epaxos.runtime import cbor

KEY: Final = b"p"
"""The key of the record. Value: a CBOR map from the name of each other voter to its capabilities."""


class PeerCapabilities:
    """Follows the capabilities in the reports of the other voters."""

    def __init__(
        self, own: bytes, rollback_check: RollbackCheck, log: LogView, put: Callable[[SaveRecord], None]
    ) -> None:
        self._own = own
        self._roster = roster = rollback_check.roster
        self._put = put
        record = log.get(KEY)
        self._stored: dict[str, bytes] = {} if record is None else cbor2.loads(record)
        self._known = self._stored
        self.differing: dict[str, bytes] = {}
        """By name, the capabilities of each voter whose capabilities differ from this replica's."""
        roster.me.report = roster.me.report._replace(capabilities=own)
        self.look()

    @property
    def is_mixed(self) -> bool:
        """True if the capabilities of a voter or a connected learner differ from this replica's."""
        learners = {peer.report.capabilities for peer in self._roster.learners()}
        return bool(self.differing or learners - {self._own, b""})

    def look(self) -> None:
        """React to a new report or epoch. A voter that has never reported capabilities counts as equal."""
        if not self._own:
            return
        reported = {peer.name: peer.report.capabilities or self._known.get(peer.name) for peer in self._roster.others()}
        self._known = {name: theirs for name, theirs in reported.items() if theirs}
        self.differing.clear()  # change it in place: the machine shares this dict
        self.differing.update((name, theirs) for name, theirs in self._known.items() if theirs != self._own)
        if self._known != self._stored:
            self._stored = self._known
            self._put(SaveRecord(KEY, cbor.dumps(self._known)))
