"""Thrifty requests go only to as many near peers as they need, so that the other peers need not wake up.

Say that A needs one acknowledgement, and B and C are in the same room. A asks B alone, and C goes on sleeping. If B has
not replied after `THRIFT_US`, the caller (`coordinator` or `reads`) asks C too. Safety does not depend on it, since any
message may be lost.

Only a *lone* request is thrifty: its caller must have no other open request. A peer is *near* if it answers within a
few milliseconds.
"""

from collections.abc import Iterable
from typing import Final

from epaxos.ids import ReplicaId
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import SetTimer

THRIFT_US: Final = 10_000
"""After this time a thrifty request goes to the other peers too."""
GENEROUS_US: Final = 1_000_000
"""The time for which every request goes to all peers, after a thrifty one was overdue.

If peers stall again and again, the wait of `THRIFT_US` is then paid once in this time, and not by every request.
"""
PREFERENCE_US: Final = 1_000
"""A preferred peer is chosen even if its round trip is longer than another's by this much.

Its answer spares the coordinator a sync, which takes about this long.
"""


class Thrift:
    """Chooses the few near peers that get a lone request. PreAccepts and reads each have their own `Thrift`."""

    def __init__(self, state: State, timer: str) -> None:
        self._state = state
        self._timer = timer
        self._generous_until_us = 0
        self._laggards: frozenset[ReplicaId] = frozenset()
        """The peers that did not answer the last overdue request in time. They are chosen last."""

    def skipped(self, needed: int, preferred: tuple[ReplicaId, ...] = ()) -> tuple[ReplicaId, ...]:
        """Return the peers to skip for a request that needs `needed` answers. If any are skipped, set the timer.

        A *preferred* peer is one whose agreement spares the caller a sync, and a *laggard* is a peer that was late the
        last time. A preferred laggard is asked in addition to the `needed` peers. Say that B stalled once. If it were
        never asked again, it could not show that it has recovered, and every later write would pay for the sync.
        """
        state = self._state
        peers = self._state.peers
        if len(peers.near) <= needed or state.now.mono_us < self._generous_until_us:
            return ()
        state.effects.append(SetTimer(timer=self._timer, at_us=state.now.mono_us + THRIFT_US))
        rtt_us = peers.rtt_us
        laggards = self._laggards
        ranked = sorted(peers.near, key=lambda p: (p in laggards, rtt_us[p] - PREFERENCE_US * (p in preferred)))
        return state.others_than({*ranked[:needed], *laggards.intersection(preferred)})

    def on_answer(self, peer: ReplicaId, sent_us: int) -> None:
        """Stop choosing a peer last, if it has promptly answered the request that left at `sent_us`."""
        if peer in self._laggards and self._state.now.mono_us - sent_us < THRIFT_US:
            self._laggards -= {peer}

    def overdue(self, laggards: Iterable[ReplicaId]) -> None:
        """Record that these peers were asked and have not answered in time, and suspend thrift for `GENEROUS_US`."""
        self._laggards = frozenset(laggards)
        self._generous_until_us = self._state.now.mono_us + GENEROUS_US
