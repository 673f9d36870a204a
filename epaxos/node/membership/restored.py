"""The first start on a restored directory: apply the backup, take a snapshot, and make the other members voters.

`incarnation.py` calls `apply_backup` before it starts the links, and `promote_members` afterwards. The replica serves
no client before the last step. So restores on several hosts never give several serving clusters. Each step is a no-op
on any other directory, and may be repeated after a crash.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from epaxos.engine.snapshot.requests import AskCheckpoint, Outcome
from epaxos.engine.turn import Input
from epaxos.errors import ConfigError, EpaxosError, Rejected, Unknown
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.membership.role import Membership
from epaxos.node.membership.steps import ChangeRunner, Job
from epaxos.node.observe.logger import Log
from epaxos.node.observe.progress import Progress

STEP_S: Final = 0.05
"""The interval at which both steps check their progress."""
RETRY_US: Final = 5_000_000
"""The deadline of a request for a checkpoint. The request is repeated after this time."""
LOG_EVERY_S: Final = 10.0
"""The shortest interval between two progress lines in the event log."""


async def apply_backup(membership: Membership, put: Callable[[Input], None], log: Log) -> None:
    """Wait until the backup is applied and a snapshot of it is written. Peers may connect after that.

    Peers then copy the snapshot, and never meet a command that only this host can apply.

    Raises ConfigError if this replica's file lacks the id with which the other members join.
    """
    if not membership.is_restoring:
        return
    engine, file = membership.engine, membership.roster.file
    if file.n > 1 and not file.cluster_id and (restored := engine.configuration):
        raise ConfigError(
            "a restored cluster needs its id: start all replicas with the file that `epaxos restore` printed, which "
            f'has cluster_id = "{restored.cluster_id}"'
        )
    log.event("restoring", membership.restore_step)
    progress = Progress(log, "replaying", "commands")
    while not membership.is_voter:
        progress.at(engine.applied.commands)
        await trio.sleep(STEP_S)
    waiter, outcomes = trio.open_memory_channel[Outcome](1)
    while True:
        put(AskCheckpoint(waiter.send_nowait, RETRY_US, is_urgent=True))
        if not isinstance(await outcomes.receive(), Rejected | Unknown):  # the log shows any other error
            return
        await trio.sleep(STEP_S)


async def promote_members(membership: Membership, changes: ChangeRunner, log: Log) -> None:
    """Promote the other replicas of `cluster.toml`, except read replicas, and return when they are voters."""
    roster, logged_s = membership.roster, -math.inf

    def report(text: str) -> None:
        nonlocal logged_s
        membership.restore_step = text
        if trio.current_time() >= logged_s + LOG_EVERY_S:
            logged_s = trio.current_time()
            log.event("restoring", text)

    while membership.is_restoring:
        reads = {peer.name: peer.report.is_read_replica for peer in roster.learners()}
        names = tuple(name for name in roster.file.voters if name != roster.me.name and not reads.get(name))
        if absent := [name for name in names if name not in reads]:
            report(f"waiting for {' '.join(absent)}: start the other members with this file, on empty directories")
        else:
            try:
                await changes.carry_out(Job(ChangeRequest(add=names), math.inf, report))
            except EpaxosError as error:
                report(str(error))
        await trio.sleep(STEP_S)
