"""The durable state of a Zab replica: its accepted epoch (`term`), its current epoch (`synced`), and its history.

An *epoch* is a term, and a *history* is a log. The accepted epoch is a promise to take nothing from earlier leaders.
The current epoch is the last one whose initial history is on this disk.
"""

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.synced_log import History
from epaxos.protocols.zab.messages import AckEpoch


class State(History):
    """The state of one Zab replica.

    Histories rank by the current epoch first. Say that A has x as entry 9 from epoch 1, and C has y there from epoch 2.
    A leads epoch 3, and commits x with B's copy. The zxid of x still names epoch 1. By zxids alone C would win against
    B, and overwrite x. Only B's current epoch, 3, shows that x is newer.
    """

    TERM = "epoch"

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        super().__init__(config, rng, log)
        self.is_prefix = self.is_synced
        """True if the history is known to be a prefix of the leader's."""
        self.reports: dict[ReplicaId, AckEpoch] = {}
        """At the owner of the epoch: the latest AckEpoch of each follower."""

    @property
    def zxid(self) -> tuple[int, int]:
        """The (epoch, counter) of the last transaction."""
        return self.log.last_term, self.log.last

    @property
    def rank(self) -> tuple[int, int, int]:
        return self.synced, *self.zxid

    def enter(self, term: int) -> None:
        """Accept a later epoch.

        Its leader may lack the end of this history, so the history is no longer known to be a prefix of the leader's.
        """
        super().enter(term)
        self.is_prefix = False
        self.reports = {}

    def report(self, leader: ReplicaId) -> None:
        """Tell the leader where the history ends, once that and the accepted epoch are on disk.

        Say that B reported to C, and forgot the epoch in a power cut. B could then help the old leader A to commit a
        write that C's history lacks.
        """
        zxid_epoch, counter = self.zxid
        self.send((leader,), AckEpoch(epoch=self.term, current=self.synced, zxid_epoch=zxid_epoch, counter=counter))

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), self.is_prefix, self.reports)
