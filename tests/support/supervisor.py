"""What surrounds a virtual cluster under faults: a supervisor that restarts replicas, and callers that try again."""

from contextlib import asynccontextmanager

import trio

import epaxos
from epaxos.runtime.nursery import bare_nursery
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import History, set_world, until


@asynccontextmanager
async def supervised(config, machine=History, may_stop=lambda name, error: False):
    """Open a cluster in which nothing runs yet. The block has three minutes of virtual time.

    A replica is started again if it has fetched a snapshot, or if `may_stop` allows its error. Other errors are raised.
    """

    def restart():
        while cluster.failures:
            name, error = cluster.failures.popitem()
            if not (isinstance(error, epaxos.StateFetched) or may_stop(name, error)):
                raise AssertionError(f"{name} has stopped: {error!r}") from error
            cluster.launch(name)

    async def supervise():
        while True:
            await trio.sleep(0.2)
            restart()

    async with open_cluster(config, machine) as cluster, bare_nursery() as nursery:
        set_world(cluster)
        nursery.start_soon(supervise)
        with trio.fail_after(180):
            yield cluster
        restart()
        nursery.cancel_scope.cancel()


async def serving(cluster, *names):
    """Return when these replicas run and are ready."""
    await until(lambda: all(name in cluster.replicas and cluster.replicas[name].status()["ready"] for name in names))


async def insist(cluster, name, call):
    """Return the result of `call(replica)`. Errors of epaxos may last for half a minute."""
    deadline_s = trio.current_time() + 30
    while True:
        await until(lambda: name in cluster.replicas)
        try:
            return await call(cluster.replicas[name])
        except epaxos.EpaxosError:
            if trio.current_time() > deadline_s:
                raise
        await trio.sleep(0.2)
