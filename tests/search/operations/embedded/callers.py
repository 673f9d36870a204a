"""Callers that arrive whether or not earlier ones have returned, and that give up at any moment."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, cast

import trio

import epaxos
from epaxos.engine.apply import session_expiry
from epaxos.node.calls import many
from tests.search.operations.embedded.life import Life, handle_of
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import demand

Call = Callable[[Life, epaxos.Replica], Awaitable[object]]

PATIENCE_S: Final = 1.0
"""The time after which each caller of a crowd gives up. It is enough for several round trips."""
SESSIONS_MAX: Final = 10
"""The most sessions that a crowd may leave behind."""
LISTS: Final = 100
"""The number of callers that give up their lists in one step."""


async def _write_with_retries(life: Life, replica: epaxos.Replica) -> bool:
    return await life.write(replica, propose=partial(replica.propose, retry_s=25))


async def _write_with_few_retries(life: Life, replica: epaxos.Replica) -> bool:
    return await life.write(replica, propose=partial(replica.propose, retry_s=PATIENCE_S / 2))


async def _write_among_many(life: Life, replica: epaxos.Replica) -> bool:
    async def propose(command: bytes, *, writes: list[bytes]) -> bytes:
        try:
            (result,) = await replica.propose_many([(command, writes)], retry_s=life.noise.choice([None, 0.5, 25]))
        except epaxos.Incomplete as error:
            raise cast(epaxos.EpaxosError, error.results[0]) from None
        return result

    return await life.write(replica, propose=propose)


async def _write_in_a_session(life: Life, replica: epaxos.Replica) -> bool:
    async with replica.session() as session:
        return await life.write(replica, propose=partial(session.propose, number=session.take()))


async def _poll(life: Life, replica: epaxos.Replica) -> None:
    await replica.log(replica._executed_position()).poll(PATIENCE_S)


async def _back_up(life: Life, replica: epaxos.Replica) -> None:
    folder = life.new_path("backups").absolute()
    folder.mkdir()
    try:
        await replica.backup(folder / "file")
    finally:
        left = {path.name for path in folder.iterdir()} - {"file"}
        demand(not left, f"a backup leaves a file behind: {left}")


CALLS: Final[dict[str, tuple[int, Call]]] = {
    "propose": (4, lambda life, replica: life.write(replica, propose=replica.propose)),
    "propose with retries": (6, _write_with_retries),
    "propose with few retries": (2, _write_with_few_retries),
    "propose many": (2, _write_among_many),
    "session": (2, _write_in_a_session),
    "read": (3, lambda life, replica: life.read(replica)),
    "read with retries": (2, lambda life, replica: replica.read(b"a", reads=[b"a"], retry_s=25)),
    "stale read": (1, lambda life, replica: life.listing(replica, "a", stale=True)),
    "barrier": (2, lambda life, replica: replica.barrier()),
    "poll": (1, _poll),
    "snapshot": (1, lambda life, replica: replica.snapshot()),
    "fresh snapshot": (1, lambda life, replica: replica.snapshot(fresh=True)),
    "backup": (1, _back_up),
    "local reads": (1, lambda life, replica: replica.local_reads(life.prefixes)),
    "change": (1, lambda life, replica: replica.switch_protocol(life.protocol, dry_run=True)),
}
"""The weight and the function of each call of `Replica` that waits."""
_OF_CROWDS: Final = (*["propose with retries"] * 3, *["propose with few retries"] * 2, "propose", "read with retries")


async def call_impatiently(life: Life, host: Host, kind: str, patience_s: float) -> bool:
    """Make a call, and cancel it a few steps of the scheduler after this time. Return True if it has succeeded."""
    cancelled_s = math.inf
    has_succeeded = False

    async def give_up(scope: trio.CancelScope) -> None:
        nonlocal cancelled_s
        await trio.sleep(patience_s)
        for _ in range(life.noise.randrange(6)):
            await trio.lowlevel.checkpoint()
        cancelled_s = trio.current_time()
        scope.cancel()

    async def call(replica: epaxos.Replica) -> None:
        nonlocal has_succeeded
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up, nursery.cancel_scope)
            with suppress(epaxos.EpaxosError):
                await CALLS[kind][1](life, replica)
                has_succeeded = True
            nursery.cancel_scope.cancel()

    await life.at(host, call, math.inf)
    is_prompt = trio.current_time() <= max(cancelled_s, life.troubled_s + PATIENCE_S)  # a program may be frozen
    demand(is_prompt, f"a call goes on after its caller has given up: {kind} at {host}")
    return has_succeeded


async def come_and_go(life: Life) -> None:
    """Let a few callers of any kind arrive at some voter now and then, until cancelled."""
    noise = life.noise
    weights = [weight for weight, _ in CALLS.values()]
    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(noise.choice([0.2, 2, 8]) * noise.random())
            host = noise.choice(life.voters)
            for kind in noise.choices(list(CALLS), weights, k=noise.randint(1, 3)):
                if host.replica is not None and not host.replica.may_fail and not life.only_reads:
                    patience_s = noise.choice([0, 0.02, 0.1, 0.3, 3]) * noise.random()
                    nursery.start_soon(call_impatiently, life, host, kind, patience_s)
                await trio.sleep(noise.choice([0, 0.01]))


async def meet_a_crowd(life: Life) -> None:
    """Restart a voter without its peers, while several callers arrive in each round trip. Then bring the peers back.

    The oldest caller that waits has hardly any time left. So a step that it takes for all of them never ends.
    """
    life.slow = {}
    await life.must_serve()
    host = life.rng.choice(life.voters)
    kind = life.rng.choice(_OF_CROWDS)
    others = [each for each in life.voters if each is not host]
    gap_s = min((life.network.path(host, other).delay_us for other in others), default=40_000) / 1e6
    served = trio.Event()

    async def call() -> None:
        if await call_impatiently(life, host, kind, PATIENCE_S):
            served.set()

    async def arrive(nursery: trio.Nursery) -> None:
        while True:
            nursery.start_soon(call)
            await trio.sleep(gap_s)

    async def is_served() -> object:
        return served.is_set() or f"{kind} at {host}"

    async def has_begun() -> object:
        return handle_of(host) is not None or f"at {host}"

    before = _sessions_at(host)
    await life.stop(*life.voters)
    life.tell(f"a crowd waits at {host}: {kind}, every {gap_s} s")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(arrive, nursery)
        await life.until(has_begun, "a block does not begin without the peers", *others)
        await trio.sleep(1.2 * PATIENCE_S)
        await life.must_serve()
        served = trio.Event()
        await life.until(is_served, "a site that serves lets a whole crowd fail")
        nursery.cancel_scope.cancel()
    opened = _sessions_at(host) - before
    demand(opened <= SESSIONS_MAX + len(others), f"a crowd leaves sessions behind: {opened} at {host}")


async def abandon_lists(life: Life) -> None:
    """Let many callers of `propose_many` give up within a round trip, and check the sessions that they leave."""

    async def call(replica: epaxos.Replica) -> None:
        with trio.move_on_after(life.noise.uniform(*patience) * round_trip_s):
            await life.write_list(replica, [0] * life.noise.randint(1, 2), retry_s=25)

    await life.must_serve()
    host = life.rng.choice(life.voters)
    round_trip_s = 2 * min(life.network.path(host, other).delay_us for other in life.voters) / 1e6
    patience = life.rng.choice([(0, 1), (0.5, 1), (0.5, 3)])
    before = _sessions_at(host)
    life.tell(f"callers give up their lists at {host}, after {patience} round trips")
    async with trio.open_nursery() as nursery:
        for _ in range(LISTS):
            nursery.start_soon(life.at, host, call)
            await trio.sleep(round_trip_s * life.noise.choice([0, 0.5, 3]))
    await life.must_serve()
    opened = _sessions_at(host) - before
    demand(opened <= _sessions_of_a_run() + SESSIONS_MAX, f"cancelled lists leave sessions behind: {opened} at {host}")


def check_sessions(life: Life) -> None:
    """Raise Violation unless the number of sites bounds that of the sessions, however many calls they have made."""
    sessions = max(map(_sessions_at, life.voters))
    demand(sessions <= len(life.hosts) * _sessions_of_a_run() + SESSIONS_MAX, f"sessions pile up: {sessions}")


def _sessions_of_a_run() -> int:
    """Return the most sessions that lists hold at one replica: those in use, and those that wait to be ended."""
    return many.SESSIONS_MAX + session_expiry.ENDS_MAX


def _sessions_at(host: Host) -> int:
    replica = handle_of(host)
    return 0 if replica is None else int(replica.status()["sessions"])
