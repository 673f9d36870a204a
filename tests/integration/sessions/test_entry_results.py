"""Each entry of the log has the result of its own command, whichever commands of its batch have not run."""

from functools import partial

import pytest
import trio

import epaxos
from epaxos.testing import cluster as open_test_cluster

pytestmark = pytest.mark.trio


class Echo(epaxos.VersionedMachine):
    def apply(self, command):
        return b"did " + command


async def test_entries_beside_a_repeated_command_keep_their_own_results(autojump_clock):
    async def call():
        await calls.pop(0)()  # so that the calls keep their order whichever task trio runs first

    async with open_test_cluster(Echo) as cluster:
        ca = cluster.replicas["CA"]
        async with ca.session() as session:
            ca.dispatcher.join = lambda *_, **__: None  # the coalescer would put the repeat last
            first, second, third = session.take(), session.take(), session.take()
            writes = (first, b"a"), (first, b"a"), (second, b"b"), (third, b"c")
            calls = [partial(session.propose, command, writes=[b"k"], number=number) for number, command in writes]
            calls.append(partial(ca.propose, b"d", writes=[b"another key"]))
            async with trio.open_nursery() as nursery:
                for _ in range(len(calls)):
                    nursery.start_soon(call)
        for replica in cluster.replicas.values():
            entries = [entry async for entry in replica.log(key=b"k", follow=False)]
            batches, places = zip(*(entry.id.rsplit(".", 1) for entry in entries), strict=True)
            assert len({*batches}) == 1 and places == ("0", "2", "3"), "the repeat stands between two entries"
            for entry, command in zip(entries, (b"a", b"b", b"c"), strict=True):
                assert (entry.payload, entry.result) == (command, b"did " + command)
