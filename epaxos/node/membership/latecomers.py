"""Promotes a *latecomer*: an initial member that starts for the first time after a change of epoch.

Only a cluster of an older release has latecomers, since it could begin with just a majority of its members.

An empty directory votes only in epoch 0. Later it joins as a learner, since the peers that knew an earlier disk of its
name may have left the cluster. But a program changes the epoch with one call of `local_reads`, perhaps before its last
site has started. So the voters replace a member that they have never met by the learner of its name.

That is the change which `epaxos members replace` makes, with the same checks. It is safe even if the member has had
another disk, because the learner gets a new member id, and votes only in a new epoch.
"""

import re
from typing import Final

import trio

from epaxos.engine.preflight import WAIT_S
from epaxos.errors import EpaxosError
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.membership.role import Membership
from epaxos.node.membership.steps import ChangeRunner, Job
from epaxos.node.observe.logger import Log

LOOK_S: Final = 1.0
"""How often the voter of lane 0 looks for latecomers. Later lanes look less often, so that voters seldom race."""


async def promote_latecomers(membership: Membership, changes: ChangeRunner, log: Log) -> None:
    """Promote each latecomer that has caught up. Return once every voter has been met.

    No operator waits for these changes, so each obstacle is logged: once, even if the numbers in its text change.
    """
    roster, logged = membership.roster, set[str]()
    while roster.newest is None or not all(each.disk for each in roster.others()):
        await trio.sleep(LOOK_S * (1 + (membership.engine.lane or 0)))
        for learner in roster.learners():
            change = ChangeRequest(add=(learner.name,), remove=(learner.name,))
            try:
                for dry_run in (True, False):  # dry run first: a waiting change would block an operator's change
                    if membership.is_voter and membership.is_latecomer(learner):
                        await changes.carry_out(Job(change, WAIT_S, dry_run=dry_run, is_automatic=True))
            except EpaxosError as error:  # the next round tries again
                if membership.is_latecomer(learner) and (cause := re.sub(r"\b\d+", "", str(error))) not in logged:
                    logged.add(cause)
                    log.event("change_postponed", f"{learner.name} is not promoted yet: {error}")
