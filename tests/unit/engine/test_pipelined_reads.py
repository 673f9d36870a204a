"""The reads of one connection, through whole engines by hand: they never go back, and they share round trips."""

import random
import re
from itertools import product

import pytest

from epaxos.engine.submission import Clock, SubmitSingly
from epaxos.errors import Rejected, Unknown
from epaxos.packing import pack_commands
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.byhand import FOREVER_US, SECRET, ByHand, Waiter
from tests.support.cases import slow_except
from tests.support.kv import command

EVERY_PROTOCOL = pytest.mark.parametrize("protocol", PROTOCOLS)
READER, STREAM = 1, 7


class Connection(Waiter):
    """Keeps the replies to one run by their position."""

    def __init__(self) -> None:
        super().__init__()
        self.parts: dict[int, bytes] = {}
        self.answered = 0

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.parts[first] = data
        self.answered += count

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        raise AssertionError(error)

    def counts(self) -> list[int]:
        """Return the values of the counter, which is the only key with a number."""
        data = b"".join(self.parts[first] for first in sorted(self.parts))
        return [int(found) for found in re.findall(rb"\$\d+\r\n(\d+)\r\n", data)]


def begun(protocol: str) -> ByHand:
    cluster = ByHand(3, protocol=protocol, preferred=0, batch_age_us=0)
    for i in range(3):
        cluster.turn(i, *(Clock(peer, 0) for peer in range(3) if peer != i))
    cluster.heal(4_000_000)
    cluster.submit(0, command("set n 0"))
    cluster.heal(200_000)
    return cluster


def send(cluster: ByHand, texts: list[str], *, stale: bool = False) -> Connection:
    waiter, packed = Connection(), pack_commands(SECRET, map(command, texts))
    (cluster.read_here if stale else cluster.submit_packed)(
        READER, packed, waiter, count=len(texts), connection_id=STREAM
    )
    return waiter


@EVERY_PROTOCOL
@pytest.mark.parametrize("seed", slow_except(range(3), 0))
def test_pipelined_reads_of_a_counter_never_go_backwards_under_any_message_order(protocol: str, seed: int) -> None:
    cluster, rng = begun(protocol), random.Random(seed)
    reads = ("get n", "get n", "mget n other", "mget n brief", "mget brief n")
    sent, packed_parts = 0, []
    for step in range(50):
        site = rng.choice((0, 2))
        cluster.submit(site, command(rng.choice(("incr n", "incr n", "set brief x px 1"))), connection_id=100 + step)
        texts = rng.choices(reads, k=rng.choice((1, 1, 3)))
        packed_parts.append(send(cluster, texts, stale=rng.random() < 0.1))
        sent += len(texts)
        cluster.wait(2_000)
        for _ in range(rng.randrange(40)):
            if cluster.flights:
                cluster.deliver(rng.choice(cluster.flights))
    cluster.heal(3_000_000)
    counts = [count for packed in packed_parts for count in packed.counts()]
    assert len(counts) == sent and counts == sorted(counts) and counts[-1] > counts[0]


@pytest.mark.parametrize("first", ["mget aa brief", "mget aa bb brief"])
def test_no_pipelined_read_overtakes_earlier_reads_that_are_proposed_again(first: str) -> None:
    """Another client creates aa and bb between the two executions of the first read. Their values are their names."""
    cluster = begun("raft")
    later = ("get aa", "get bb", "mget aa bb", "mget bb short", "keys *")
    for rest in product(later, repeat=3):
        texts, waiter = (first, *rest), Connection()
        cluster.submit(0, *map(command, ("del aa bb", "set brief x px 1", "set short x px 1")))
        cluster.settle()
        cluster.wait(5_000)
        packed = pack_commands(SECRET, map(command, texts))
        cluster.turn(0, SubmitSingly(waiter, STREAM, packed, len(texts), cluster.clock_us(0) + FOREVER_US))
        cluster.submit(0, command("mset aa aa bb bb"))
        cluster.settle()
        assert b"aa" in waiter.parts[0], texts
        for key in "aa", "bb":
            seen = [key.encode() in waiter.parts[at] for at, text in enumerate(texts) if key in text or "*" in text]
            assert seen == sorted(seen), texts


def hops(cluster: ByHand, packed_parts: list[Connection]) -> int:
    """Deliver the messages in flight, again and again. Return how often, until each run has its reply."""
    for done in range(100):
        if all(packed.answered for packed in packed_parts):
            return done
        cluster.pass_on()
        cluster.turn(READER)
    raise AssertionError("a read has no reply")


@EVERY_PROTOCOL
def test_pipelined_reads_that_arrive_one_by_one_take_no_more_hops_than_a_single_read(protocol: str) -> None:
    cluster = begun(protocol)
    alone = hops(cluster, [send(cluster, ["get n"])])
    assert hops(cluster, [send(cluster, ["get n"]) for _ in range(6)]) == alone


def test_pipelined_reads_that_alternate_between_logged_and_quorum_reads_share_their_round_trips() -> None:
    cluster = begun("epaxos")
    alone = hops(cluster, [send(cluster, ["mget n other"])])
    assert hops(cluster, [send(cluster, [text]) for text in ("get n", "mget n other") * 20]) <= 2 * alone


def test_alternating_contended_and_uncontended_reads_share_a_batch() -> None:
    cluster = begun("epaxos")
    cluster.submit(0, command("set other x"))
    cluster.pass_on(target=READER)
    packed = send(cluster, ["mget n other", "get n"] * 20)
    cluster.heal(1_000_000)
    assert packed.answered == 40 and cluster.sites[READER].protocol.status()["known"][READER] == 1


@pytest.mark.parametrize("between", ["mget n other", "keys *"])
def test_a_write_does_not_overtake_reads_in_its_batch_that_follow_a_read_of_an_expired_key(between: str) -> None:
    cluster = begun("epaxos")
    cluster.submit(0, command("set brief x px 1"))
    cluster.settle()
    cluster.wait(5_000)
    packed = send(cluster, ["mget n brief", between, "set other 1"])
    cluster.settle()
    assert packed.answered == 3 and 1 not in packed.counts() and b"other" not in b"".join(packed.parts.values())
    assert cluster.sites[READER].protocol.status()["known"][READER] == 1, "no read is proposed again"


def test_a_pipelined_read_that_waits_for_an_earlier_read_is_retried_after_an_epoch_change() -> None:
    cluster = begun("epaxos")
    first = send(cluster, ["get n"])
    cluster.drop()
    second = send(cluster, ["get n"])
    cluster.settle()
    assert not second.answered
    cluster.change(0, protocol="raft")
    cluster.settle()
    assert cluster.sites[READER].engine.epoch == 1
    cluster.heal(3_000_000)
    assert first.counts() == second.counts() == [0]
