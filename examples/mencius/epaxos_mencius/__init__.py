"""Mencius (Mao, Junqueira and Marzullo, OSDI 2008), as a package that epaxos finds by its entry point.

The indices of one log belong to the replicas in turn, and each index is an instance of Paxos. Its *owner* has ballot 0,
so it needs no first phase, and only it may put a batch there. Any other replica may only *revoke* the index: it
proposes a NOP, unless its first phase finds a vote for the owner's batch. So an owner that *skips* an index, that is,
leaves it unused for ever, knows without a vote that a NOP is chosen.

Read `protocol.py` first. `log.py` is the disk, `rounds.py` the failure detector, and `revocation.py` the first phase.

Unlike in the paper, links may lose messages, and skips are messages of their own. Commands execute in the order of the
log: the paper's commit out of order is left out.
"""

from epaxos.protocols.kit import ProtocolSpec

SPEC = ProtocolSpec(
    name="mencius",
    title="Mencius",
    protocol_class="epaxos_mencius.protocol:Mencius",
    view_class="epaxos_mencius.log:MenciusView",
    codes=range(160, 176),
    prefixes={b"m": "votes and decisions", b"t": "promises", b"f": "begin of the log"},
    invariants=("epaxos_mencius.invariants",),
)
