"""The failure detector, which counts rounds of pings instead of time.

A *round* ends at the first tick at which a majority has answered its first ping. So it is as long as the links and the
disks are slow, and a replica that is cut off ends none: it suspects no peer, and disturbs none when it returns.

Links keep their order, and a Pong waits for the disk like any other message. So a Pong also shows that a request from
before its Ping was lost, if that has no answer by now.
"""

from typing import Final

from epaxos_mencius.messages import Pong

SILENT_ROUNDS: Final = 4
"""A peer is suspected after so many rounds of silence. With fewer, lost pings cost a live peer its indices. With
more, a dead one holds up the log for longer."""


class Rounds:
    """The pings of one replica, and the last Pong of each peer."""

    def __init__(self, me: int, n: int) -> None:
        self.count = 0
        """The number of rounds that have ended."""
        self.ping = 0
        """The number of the last Ping."""
        self.pongs = {peer: Pong(number=0, decided=0, known=0) for peer in range(n) if peer != me}
        self.suspects: set[int] = set()
        self._majority = n // 2 + 1
        self._first_ping = 0
        self._heard_in = dict.fromkeys(self.pongs, 0)

    def start(self, incarnation: int) -> None:
        """Number the pings above those of earlier incarnations, whose Pongs may still arrive."""
        self.ping = self._first_ping = incarnation << 40

    def on_pong(self, peer: int, pong: Pong) -> None:
        """Record an answer."""
        if pong.number > self.pongs[peer].number:
            self.pongs[peer] = pong

    def on_heard(self, peer: int) -> None:
        """Record any message but a Ping, which a deaf peer sends too. On a full link the Pongs wait behind these."""
        self._heard_in[peer] = self.count
        self.suspects.discard(peer)

    def has_majority(self, ping: int) -> bool:
        """True if a majority, with this replica, has answered that ping or a later one."""
        return 1 + sum(pong.number >= ping for pong in self.pongs.values()) >= self._majority

    def tick(self) -> bool:
        """End the round if it has its answers, and return whether."""
        if not self.has_majority(self._first_ping):
            return False
        self.count, self._first_ping = self.count + 1, self.ping + 1
        self.suspects = {peer for peer, count in self._heard_in.items() if self.count - count > SILENT_ROUNDS}
        return True
