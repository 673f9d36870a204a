"""The lease table as a field of the configuration: its encoding, its holders, and the tables that are refused."""

import cbor2
import pytest

from epaxos.engine.epochs.configuration import NO_MEMBER, Configuration, Member
from epaxos.engine.epochs.lease_table import (
    LEASE_MAX_US,
    PREFIXES_MAX,
    SILENT,
    LeasedPrefix,
    LeaseTable,
    default_lease_us,
    shortest_lease_us,
)
from epaxos.engine.leases.leased_keys import Prefixes
from epaxos.errors import ProtocolError
from tests.support.kv import batch, command

INITIAL = Configuration.founding("raft", "ABC")
TABLE = LeaseTable((LeasedPrefix(b"eu:", ("A", "C")), LeasedPrefix(b"flags:")), 2_000_000)


def test_a_configuration_without_read_leases_is_encoded_as_in_earlier_releases() -> None:
    released = [0, "raft", [[at, name, "", "", ""] for at, name in enumerate("ABC")], 3, "", b"", [], 0, 0, False, None]
    assert INITIAL.encode() == cbor2.dumps(released)


def test_a_lease_table_survives_encoding_and_decoding() -> None:
    configuration = INITIAL._replace(leases=TABLE._replace(revoked=(("C", SILENT),), is_automatic=True))
    decoded = Configuration.decode(configuration.encode())
    assert decoded == configuration
    assert decoded.is_automatic
    assert decoded.successor().leases == TABLE


@pytest.mark.parametrize(
    "table",
    [7, [[], 10**6, [], False], [[["k", []]], 10**6, [], False], [[[b"k", []]], 0, [], False],
     [[[b"k", []]], 10**6, [["A", "bored"]], False]],
)  # fmt: skip
def test_decoding_a_malformed_lease_table_raises(table: object) -> None:
    with pytest.raises(ProtocolError):
        Configuration.decode(cbor2.dumps([*cbor2.loads(INITIAL.encode()), table]))


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        (LeaseTable((LeasedPrefix(b"k", ("D",)),)), "'D' is no voter"),
        (LeaseTable((LeasedPrefix(b"k"), LeasedPrefix(b"k", ("A",)))), "named twice"),
        (LeaseTable((LeasedPrefix(bytes(257)),)), "at most 256 bytes"),
        (LeaseTable(tuple(LeasedPrefix(b"%d:" % at) for at in range(PREFIXES_MAX + 1))), "1 to 64 prefixes, not 65"),
        (TABLE._replace(lease_us=49_000), "50 to 60000 ms, not 49"),
        (TABLE._replace(lease_us=LEASE_MAX_US + 1), "50 to 60000 ms"),
    ],
)
def test_an_invalid_lease_table_is_refused_with_the_reason(table: LeaseTable, cause: str) -> None:
    assert cause in INITIAL.successor()._replace(leases=table).refusal_reason(INITIAL)


def test_the_lease_table_keeps_the_name_of_a_removed_replica_so_that_its_replacement_holds_the_lease() -> None:
    before = INITIAL._replace(leases=TABLE)
    without = before.successor(voters=before.voters[:2])
    replaced = without.successor(voters=(*without.voters, Member(NO_MEMBER, "C")))
    assert (without.refusal_reason(before), replaced.refusal_reason(without)) == ("", "")
    assert replaced.leases == TABLE


@pytest.mark.parametrize(
    ("key", "holders"), [("a", "A"), ("ab", "AB"), ("abc", "ABC"), ("abd", "AB"), ("b", ""), ("ba", ""), ("c", "C")]
)
def test_a_write_involves_the_leaseholders_of_all_prefixes_of_its_key(key: str, holders: str) -> None:
    rows = {b"a": ("A",), b"ab": ("B",), b"abc": ("C",), b"c": ("C",)}
    table = LeaseTable.of(LeasedPrefix(*row) for row in rows.items())
    for lane, name in enumerate("ABC"):
        prefixes = Prefixes(table, "ABC", lane)
        write = prefixes.written_by(batch(command(f"set {key} v")))
        assert write.holders == sum(1 << "ABC".index(each) for each in holders)
        assert bool(write.keys) == key.encode().startswith(prefixes.held) == (name in holders)


def test_lease_tables_are_equal_regardless_of_the_order_of_prefixes_and_names() -> None:
    assert LeaseTable.of([LeasedPrefix(b"flags:"), LeasedPrefix(b"eu:", ("C", "A", "C"))], 2_000_000) == TABLE
    assert LeaseTable.of([]) is None


def test_the_default_lease_length_follows_the_longest_round_trip() -> None:
    assert [default_lease_us(us) for us in (0, 220_000, 300_000)] == [1_000_000, 1_000_000, 1_350_000]
    assert [shortest_lease_us(us) for us in (500, 220_000)] == [50_000, 880_000]
