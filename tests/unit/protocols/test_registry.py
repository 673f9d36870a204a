"""Message codes and record prefixes are listed completely, and none clashes."""

from itertools import combinations

import pytest

from epaxos.messages import FIRST_HINT, TABLE, Message, message
from epaxos.protocols.interface import Rtt
from epaxos.protocols.registry import PROTOCOLS, ProtocolSpec, all_messages
from epaxos.storage.prefixes import PREFIXES
from epaxos.storage.records import END_OF_KEYS
from epaxos.testing.byhand import ByHand, append


def test_protocols_share_no_message_codes_except_the_common_leader_messages() -> None:
    assert all_messages() == TABLE
    shared = {code for code, kind in TABLE.items() if kind.__module__ == "epaxos.protocols.leader.messages"}
    for one, other in combinations(PROTOCOLS.values(), 2):
        assert set(one.codes) & set(other.codes) <= shared
    for spec in PROTOCOLS.values():
        assert max(spec.codes) < FIRST_HINT
        homes = {TABLE[code].__module__ for code in (TABLE.keys() & spec.codes) - shared}
        assert homes == {f"epaxos.protocols.{spec.name}.messages"}


def test_registering_a_message_code_twice_raises() -> None:
    with pytest.raises(ValueError, match="Second has the code 192, which Kept has taken"):
        message(FIRST_HINT)(type("Second", (Message,), {}))


@pytest.mark.parametrize("spec", PROTOCOLS.values(), ids=list(PROTOCOLS))
def test_every_record_that_a_protocol_writes_has_a_declared_and_unique_key_prefix(spec: ProtocolSpec) -> None:
    assert not spec.prefixes.keys() & PREFIXES.keys()
    cluster = ByHand(3, protocol=spec.name, preferred=0, checkpoint_bytes=200, log_bytes=0)
    cluster.turn(0, Rtt(peer=1, rtt_us=200))  # EPaxos reserves slots only among near peers
    for _ in range(12):
        cluster.submit(0, append("k", "x"))
        cluster.heal()
    written = {key[:1] for key, _ in cluster.sites[0].disk.scan(b"", END_OF_KEYS)}
    assert written - PREFIXES.keys() == spec.prefixes.keys()
