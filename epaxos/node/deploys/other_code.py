"""What a replica does after it has met a command that its code cannot run. `Node` restarts it without a state.

The replica then fetches a peer's snapshot from after that command, or only votes until it gets the code of its peers. A
voter whose release is not in force only votes until `switch.py` finds a snapshot for it.
"""

import trio

from epaxos.errors import MachineError
from epaxos.machines.interface import OtherCode, Undecodable
from epaxos.node.deploys.facts import FETCH_S, can_fetch, facts_of, may_get_snapshot
from epaxos.node.driver import Driver
from epaxos.protocols.interface import NEVER


class _AwaitsDeploy(OtherCode):
    """A running voter cannot decode a call. It goes on voting, so that the sites with the new code keep a quorum.

    It fetches no snapshot, since that would hold the same undecodable value, and would replace its own snapshot.
    """

    awaited = "a restart with the code of its peers, and only votes"
    checkpoint = NEVER


async def await_remedy(driver: Driver, cause: OtherCode) -> None:
    """Wait for the remedy of `cause`, which ends the incarnation. Raises MachineError once none can come."""
    if isinstance(cause, _AwaitsDeploy):
        await _await_deploy(driver, cause)
    elif driver.readiness.other_release is not None:
        await _await_switch(driver, cause)
    else:
        await _await_snapshot(driver, cause)


async def _await_switch(driver: Driver, cause: OtherCode) -> None:
    """Go on voting while a peer runs calls, a snapshot may come, or an absent voter may have a state."""
    hopeless_s = 0
    while hopeless_s < FETCH_S:
        await trio.sleep(1)
        facts = facts_of(driver)
        away = (each for each in facts.others if not each.is_linked)
        may_return = any(each.is_loading or not each.report.lacks_state for each in away)
        is_needed = any(each.is_linked and each.report.runs_calls for each in facts.others)
        hopeless_s = 0 if is_needed or may_return or facts.is_fetching or can_fetch(facts) else hopeless_s + 1
    raise refusal(cause)


async def _await_snapshot(driver: Driver, cause: OtherCode) -> None:
    """Ask the peers for a snapshot, and wait for the fetch that ends the incarnation. Raises MachineError."""
    driver.announce(awaited_checkpoint=cause.checkpoint)
    hopeless_s = 0
    while hopeless_s < FETCH_S:
        await trio.sleep(1)
        hopeless_s = 0 if may_get_snapshot(facts_of(driver)) else hopeless_s + 1
    raise refusal(cause)


def vote_despite(error: MachineError, driver: Driver) -> OtherCode:
    """Return the `OtherCode` under which a voter goes on voting after an undecodable call. Else raise `error`."""
    is_needed = driver.membership.is_voter and driver.membership.roster.others()
    if not (is_needed and isinstance(error.__cause__, Undecodable)):
        raise error
    return _AwaitsDeploy(str(error))


async def _await_deploy(driver: Driver, cause: OtherCode) -> None:
    """Vote for as long as a peer has a state to serve from. Raises MachineError."""
    hopeless_s = 0
    while hopeless_s < FETCH_S:
        await trio.sleep(1)
        others = facts_of(driver).others
        is_needed = any(each.is_loading or (each.is_linked and not each.report.lacks_state) for each in others)
        hopeless_s = 0 if is_needed else hopeless_s + 1
    raise MachineError(str(cause))


def refusal(cause: OtherCode, *, is_alone: bool = False) -> MachineError:
    """Return the error of a replica for which no peer can take a snapshot."""
    lack = "No snapshot is" if is_alone else "Too few peers have a snapshot"
    where = ", and stop it" if is_alone else " at a majority of the voters, and stop them"
    return MachineError(
        f"{cause.finding}. {lack} from after that call. Nothing is lost: start the release that made the call{where} "
        f"cleanly before you deploy this one. That release cannot help if it logs `snapshot_failed`{cause.last_resort}"
    )
