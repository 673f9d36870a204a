"""A subclass of `Refused` reaches its caller as itself, and the result of a read is a copy."""

from collections import defaultdict, deque

import pytest

import epaxos
from epaxos.machines import refusals
from epaxos.machines.copying import detached
from epaxos.testing import cluster as open_test_cluster


class Stale(epaxos.Refused):
    def __init__(self, *, version):
        super().__init__(f"the order is at version {version}")
        self.version = version
        self.lock = object()


class Orders(epaxos.StateMachine):
    def __init__(self):
        self.lines = {"a": [1]}

    def apply(self, command):
        raise Stale(version=7)


@pytest.mark.trio
@pytest.mark.parametrize("retry_s", [None, 30])
async def test_propose_raises_the_subclass_with_its_attributes(autojump_clock, retry_s):
    async with open_test_cluster(Orders) as cluster:
        with pytest.raises(Stale, match=r"^the order is at version 7$") as raised:
            await cluster.replicas["CA"].propose(b"ship", retry_s=retry_s)
        assert vars(raised.value) == {"version": 7}


def test_a_class_that_the_caller_lacks_arrives_as_its_base():
    class Staler(Stale):
        pass

    data = refusals.encode(Staler(version=7), names_class=True)
    error = refusals.decode(data.replace(b"Staler", b"Absent"))
    assert (type(error), str(error), error.version) == (Stale, "the order is at version 7", 7)


def test_a_class_whose_text_needs_a_lost_attribute_arrives_as_its_base():
    class Locked(Stale):
        def __str__(self):
            return f"an {type(self.lock).__name__} locks the order"

    error = refusals.decode(refusals.encode(Locked(version=7), names_class=True))
    assert (str(error), type(error), error.version) == ("an object locks the order", Stale, 7)


def test_a_refusal_may_have_a_second_built_in_base():
    class Denied(epaxos.Refused, PermissionError):
        pass

    error = refusals.decode(refusals.encode(Denied("not yours"), names_class=True))
    assert (type(error), str(error)) == (Denied, "not yours")


@pytest.mark.trio
async def test_a_retry_after_a_restart_gets_the_subclass(autojump_clock):
    async with open_test_cluster(Orders) as cluster:
        resume = None
        for _ in range(2):
            async with cluster.replicas["CA"].session(resume=resume, close=False) as session:
                resume = session.id, 0
                with pytest.raises(Stale):
                    await session.propose(b"ship", number=session.take())
            await cluster.stop("CA")
            await cluster.start("CA")


def test_a_refusal_is_plain_text_until_the_cluster_can_read_more():
    assert refusals.encode(Stale(version=7), names_class=False) == b"the order is at version 7"


@pytest.mark.trio
async def test_a_caller_that_changes_the_result_of_a_read_leaves_the_state(autojump_clock):
    async with open_test_cluster(Orders, sites=["CA"]) as cluster:
        (await cluster.replicas["CA"].read(lambda orders: orders.lines))["a"].append(2)
        assert await cluster.replicas["CA"].read(lambda orders: orders.lines) == {"a": [1]}


def test_detached_copies_cycles_and_long_chains_and_keeps_other_objects():
    sentinel = object()
    leaf = [sentinel]
    chain = leaf
    for _ in range(5_000):
        chain = (chain,)
    state = defaultdict(list, chain=chain, queue=deque([leaf, {1}], 2))
    state["itself"] = (state,)
    copy = detached(state)
    end = copy["chain"]
    while type(end) is tuple:
        (end,) = end
    assert end == leaf and end is not leaf and end is copy["queue"][0]
    assert copy["itself"][0] is copy and copy["queue"][1] is not state["queue"][1]
    assert (copy.default_factory, copy["queue"].maxlen) == (list, 2)
