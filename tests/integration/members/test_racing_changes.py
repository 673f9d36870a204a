"""Changes of the members that race, or whose command goes away, on whole replicas in virtual time."""

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.membership import steps
from epaxos.node.membership.change import ChangeRequest
from tests.support.cluster import Cluster, until
from tests.support.members import join, named

pytestmark = pytest.mark.trio


async def waiting_for_a_learner(cluster: Cluster) -> steps.ChangeRunner:
    """Begin a remote client's change at CA, which waits because its learner has not started."""
    jobs = cluster.replicas["CA"].changes
    jobs.start("token", ChangeRequest(add=("OR",)), 600)
    await until(lambda: "no learner OR" in jobs.poll("token")["text"])
    return jobs


async def failure(jobs: steps.ChangeRunner) -> str:
    await until(lambda: jobs.poll("token")["state"] in ("done", "failed"))
    assert jobs.poll("token")["error"] == "Rejected"
    return jobs.poll("token")["text"]


async def test_a_replica_makes_one_change_at_a_time(autojump_clock: MockClock, cluster: Cluster) -> None:
    await waiting_for_a_learner(cluster)
    with pytest.raises(epaxos.Rejected, match="another change is in progress"):
        await cluster.replicas["CA"].remove_members("IR")
    assert named(cluster, "CA") == "CA VA IR"


async def test_a_change_is_not_made_on_top_of_one_that_its_operator_has_not_seen(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "START_S", 600)
    monkeypatch.setattr(steps, "LEASE_S", 600)
    jobs = await waiting_for_a_learner(cluster)
    await cluster.replicas["VA"].remove_members("IR")
    join(cluster, "OR")
    assert "another change came first" in await failure(jobs)
    assert named(cluster, "CA") == "CA VA"


async def test_a_waiting_change_is_not_made_after_an_operator_has_settled_the_members(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`members --settle` says that the members are final. Its epoch has the same voters, as an automatic one has."""
    monkeypatch.setattr(steps, "START_S", 600)
    monkeypatch.setattr(steps, "LEASE_S", 600)
    jobs = await waiting_for_a_learner(cluster)
    await cluster.replicas["VA"].settle()
    join(cluster, "OR")
    assert "another change came first" in await failure(jobs)
    assert named(cluster, "CA") == "CA VA IR"


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["interrupted", "silent"])
async def test_a_change_is_not_made_after_its_command_has_ended(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    monkeypatch.setattr(steps, "START_S", 600)
    jobs = await waiting_for_a_learner(cluster)
    jobs.poll("token", cancel=is_cancelled)
    await trio.sleep(0 if is_cancelled else steps.LEASE_S + 1)
    join(cluster, "OR")
    assert "the command that asked for the change has ended" in await failure(jobs)
    assert named(cluster, "CA") == "CA VA IR"


async def test_the_outcome_of_a_change_that_a_replica_does_not_know_is_unknown(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    with pytest.raises(epaxos.Unknown, match="knows no such change"):
        cluster.replicas["CA"].changes.poll("of an earlier incarnation")


async def test_a_committed_change_whose_voters_do_not_enter_is_not_reported_as_done(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = steps.ChangeRunner._propose

    async def propose_without_va(self: steps.ChangeRunner, *arguments: object) -> bool:
        for wire in (*cluster.network.wires("VA", "CA"), *cluster.network.wires("VA", "IR")):
            wire.stall()  # CA would notice a stop at once, and refuse the change
        return await propose(self, *arguments)

    monkeypatch.setattr(steps.ChangeRunner, "_propose", propose_without_va)
    with pytest.raises(epaxos.Unknown, match="is committed, and has no quorum without VA"):
        await cluster.replicas["CA"].remove_members("IR")
