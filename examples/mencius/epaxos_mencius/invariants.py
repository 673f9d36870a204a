"""What the simulator checks for Mencius, besides all that it checks for every protocol."""

from epaxos.protocols.kit import NOP, Message, Payload
from epaxos.testing import Incarnation, Invariant, Record
from epaxos_mencius.messages import Accept


class OneValue(Invariant):
    """Two proposals for an index at one ballot are equal, and a batch is proposed only where its owner suggested it."""

    name = "one_value"
    reason = "Skips need no vote, and Chosen needs no batch, only because an index never has two batches."
    messages = (Accept,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._proposed: dict[tuple[int, int], Payload] = {}

    def sent(self, incarnation: Incarnation, peers: tuple[int, ...], message: Message) -> None:
        assert isinstance(message, Accept)
        for ballot in {message.ballot, message.ballot if message.payload is NOP else 0}:
            if (earlier := self._proposed.setdefault((message.first, ballot), message.payload)) != message.payload:
                raise self.no(f"{incarnation} sends {message}, and ballot {ballot} has proposed {earlier} there")
