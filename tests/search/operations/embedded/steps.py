"""The operator of the load `embedded`: late starts, deploys, stalls, new disks, restores and mistakes."""

import random
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import trio

import epaxos
from epaxos.protocols.registry import drawn
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations import faults
from tests.search.operations.accidents import accident
from tests.search.operations.embedded import (
    bursts,
    callers,
    fetches,
    host_faults,
    results,
    rolling,
    short_runs,
    upgrades,
)
from tests.search.operations.embedded.bounds import SMALL_PAGES, small_bounds
from tests.search.operations.embedded.life import NO_MACHINE, Life, driver_of, handle_of
from tests.search.operations.embedded.lists import KEYS, Listing
from tests.search.operations.embedded.object_life import ObjectLife
from tests.search.operations.embedded.positions import (
    FOLLOWED,
    TextConsumer,
    consumer_of,
    damage_a_record,
    go_on_at,
    read_for_long,
    retains_enough,
    settle_at,
)
from tests.search.operations.embedded.workers import serve_a_worker
from tests.search.operations.hosts import Host, Release
from tests.search.operations.ledger import demand
from tests.search.operations.older import older_bootstrap
from tests.search.operations.world import FILE


async def _pause(life: Life) -> None:
    await trio.sleep(life.rng.choice([0, 0, 0.05, 0.3, 1, 2]) * (0.5 + life.rng.random()))


def _some(life: Life, hosts: Sequence[Host], *counts: int) -> list[Host]:
    """Draw one of the counts, and that many hosts in a random order. Without a count, draw them all."""
    return life.rng.sample(hosts, life.rng.choice(counts or [len(hosts)]))


async def _start(life: Life, hosts: Sequence[Host], release: Release | None = None) -> None:
    """Start or restart these hosts one after the other."""
    for host in hosts:
        await life.stop(host)
        await trio.sleep(life.rng.uniform(0, life.rng.choice([0, 1, 4, 4])) if host.replica else 0)
        host.release = release or host.release
        life.start(host)
        await _pause(life)


async def deploy(life: Life, *, is_format: bool = False) -> None:
    """Roll out a new `machine_version` or `snapshot_version`: wholly, in part, or in part and back."""
    await add_a_read_replica(life) if life.rng.random() < 0.8 / len(life.voters) and not is_format else None
    old, hosts, n = life.release, _some(life, life.cluster.hosts), len(life.voters)
    life.release = Release(old.machine_version + (not is_format), old.snapshot_version + is_format)
    if life.rng.random() < 0.8:  # sites that are down come first, and read replicas last
        hosts.sort(key=lambda host: (host.is_running, host in life.readers))
    del hosts[life.rng.choice([1, max(1, n - 1)] * (1 + 3 * is_format) + [len(hosts)] + [n] * 4 * len(life.readers)) :]
    await _start(life, hosts, life.release)
    if life.permitted <= old.machine_version and life.rng.random() < 0.2:
        await _start(life, hosts, old)


async def edit_a_method(life: Life) -> None:
    """Roll out an edited method of an object, while the other sites take calls. Each site's own consumer goes on."""
    assert isinstance(life, ObjectLife)
    await life.must_serve()
    consumers = {
        host: await settle_at(life, host) for host in _some(life, life.cluster.hosts, 1, len(life.cluster.hosts))
    }
    life.edit()
    for host in sorted(_some(life, life.cluster.hosts), key=lambda host: host not in life.readers):
        if len(life.voters) >= 3 and host in life.voters:  # a smaller cluster can spare no voter
            await life.until(partial(_may_stop, life, host), f"health allows no restart in a deploy: of {host}")
        await life.stop(host, cut_share=0)
        for other in _some(life, life.voters, 0, len(life.voters)):
            await life.at(other, life.write, 1)
        async with fetches.crashing(life, host, [host]):
            await life.until(partial(life.at, host, _has_begun), f"an edited class does not start: at {host}")
    await life.must_serve()
    for host, consumer in consumers.items():
        await go_on_at(life, host, consumer)


async def _may_stop(life: Life, host: Host) -> object:
    """Ask what the manual's rolling restart does."""
    FILE.write_text(life.config(life.voters, life.cluster.id))
    health = await life.run("health", "--without", host.name)
    return health.code == EXIT_DONE or health.last_words


async def _has_begun(replica: epaxos.Replica) -> bool:
    return True


async def start_old_code(life: Life) -> None:
    """Start a host with the release before its own."""
    old = (host := life.victim(life.cluster.hosts)).release
    await _start(life, [host], old._replace(machine_version=max(1, old.machine_version - 1)))


async def forget_the_machine(life: Life) -> None:
    """Run one host or all without the machine, for a checkpoint. None may answer a read, or pass for healthy."""
    await life.must_serve(*_late(life))
    hosts = _late(life)[:1] or _some(life, life.cluster.hosts, 1, 1, len(life.cluster.hosts))
    await life.stop(*hosts)
    for host in hosts:
        life.start(host, NO_MACHINE)
    await trio.sleep(2)
    await life.at(hosts[0], life.read)
    await checkpoint(life)
    if hosts[0] in life.voters:
        FILE.write_text(life.config(life.voters, life.cluster.id))
        demand((await life.run("health")).code != EXIT_DONE, f"health is green without the machine: at {hosts[0]}")
    await _start(life, hosts)


def _late(life: Life) -> list[Host]:
    """Return the voters that have never been started."""
    return [host for host in life.voters if host.replica is None]


async def restart(life: Life) -> None:
    """Stop some hosts, and mostly start them again. Meanwhile the others may compact their logs."""
    await life.stop(*(hosts := _some(life, life.cluster.hosts, 1, 1, len(life.cluster.hosts))))
    await checkpoint(life) if life.rng.random() < 0.5 else None
    await _start(life, hosts) if life.rng.random() < 0.7 else None


async def checkpoint(life: Life) -> None:
    """Ask for fresh snapshots."""
    for _ in range(life.rng.choice([1, 3, 3])):
        host = life.rng.choice([host for host in life.voters if handle_of(host)] or life.voters)
        await life.at(host, lambda replica: replica.snapshot(fresh=True), 2)


async def fault(life: Life) -> None:
    """Break links, or let a disk hang or fill up."""
    kinds = [faults.break_links, faults.break_links, faults.lose_ends, faults.hang_disk, faults.fill_disk]
    await faults.fault(life, life.rng.choice(kinds))
    await trio.sleep(life.rng.choice([0, 1, 3]))


async def outlast_a_hung_disk(life: Life) -> None:
    """Let a disk hang, cut links of the leader for a while, and restart a voter. All but the hung one must serve."""
    await life.must_serve()
    if len(life.voters) >= 3 and (replica := handle_of(life.voters[-1])):
        leader, _ = (status := replica.status())["voters"][status["detail"].get("leader") or 0]
        cut, hung, restarted, *others = sorted(_some(life, life.voters), key=lambda host: host.name != leader)
        faults.hang_disk(life, hung)
        await life.at(cut, life.write)
        for other in hung, restarted, *others[1:]:  # the leader keeps one peer among five
            life.network.block(cut, other)
            life.trouble("no calls from the first", [cut, other], partial(life.network.heal, cut, other))
        await trio.sleep(2.2)  # the followers time out, and the leader has not resigned yet
        life.kill(restarted)
        await life.repair([cut, hung])
        await trio.sleep(life.rng.choice([0, 0.3, 0.3, 3]))
        await life.must_serve(hung)


async def stall(life: Life) -> None:
    """Freeze programs, or let their next call of `apply`, `save` or `load` take up to a minute."""
    hosts = _some(life, life.cluster.hosts, 1, *[len(life.cluster.hosts)] * 3)
    method = life.rng.choice(["apply", "apply", "save", "load", "", "", ""]) if life.machine else ""
    # Long stalls are rare unless they stop all hosts at once, since the others' waiting costs CPU time.
    seconds = life.rng.choice([2, 12, 60, 60] if len(hosts) > 1 and not method else [1, 2, 2, 5, 5, 5, 12, 12, 60])
    life.slow |= {(host, method): seconds for host in hosts}
    for _ in range(0 if method else life.rng.choice([1, 2, 2])):  # a second stall finds every ping under way
        for host in [host for host in hosts if host.is_running]:
            life.freeze(host, seconds, "its process is frozen")
        await trio.sleep(seconds + 0.005 if len(hosts) > 1 else 0)
    await life.must_serve(*_late(life)) if life.rng.random() < 0.7 else None


async def _change(life: Life, voters: list[Host], method: str, argument: str) -> None:
    """Try a change amid the faults. If that fails, repair them, settle the change, and repeat it until it is made."""
    before = life.voters
    staying = [host for host in before if host in voters and host not in life.away] or before

    async def call(replica: epaxos.Replica, *, settles: bool) -> bool:
        await replica.settle() if settles else None
        disks = {row["name"]: row["disk"] for row in replica.members()["members"] if row["role"] == "voter"}
        # A voter that has never started has no disk, like a successor that has not made its directory yet.
        have_joined = all(h in before or (h.disk and disks.get(h.name) == h.disk) for h in voters)
        is_made = len(disks) == len(voters) and have_joined
        await getattr(replica, method)(argument) if voters == before or not is_made else None
        return True

    async def attempt(*, settles: bool = True) -> Any:
        life.permit(voters)
        host = life.rng.choice([host for host in staying if handle_of(host)] or staying)
        life.tell(f"{method}({argument!r}) at {host}")
        life.tell(f"  {(found := await life.at(host, partial(call, settles=settles), 12))}")
        life.permit(voters)
        for learner in [each for each in voters if each not in before and f"--from {host.name}" in str(found)]:
            learner.flags = (*learner.flags, "--from", host.name)  # the remedy that the error names
            await _start(life, [learner])
        # A learner that could reach only a repaired voter has that voter's short history.
        for learner in [each for each in voters if life.was_damaged and each not in before]:
            if lack := re.search(f"the learner {learner.name} lacks entries that (\\w+) has", str(found)):
                if "--from" in learner.flags:  # or it would copy the repaired voter again
                    learner.flags = (*learner.flags[: learner.flags.index("--from")], "--from", lack[1])
                await life.stop(learner)
                life.wipe(learner)  # the remedy that the error names
                await _start(life, [learner])
        return found

    with accident(life) if life.rng.random() < 0.25 else nullcontext():
        is_made = await attempt(settles=False) is True
    if not is_made:
        await life.until(attempt, f"a healthy cluster refuses a change: {method}({argument!r})")
    life.voters, life.cluster.hosts = voters, [*voters, *life.readers]
    await life.stop(*(host for host in before if host not in voters))


async def replace_a_disk(life: Life) -> None:
    """Replace a voter by a new host, or by its own host with an empty directory, which is started as always."""
    if len(life.voters) >= 3:
        await life.must_serve(*_late(life)[: (len(life.voters) - 3) // 2])  # a majority must outlive the disk
        await checkpoint(life) if life.rng.random() < 0.8 else None
        new = life.set_up((old := life.victim(life.voters)).name, "--join")
        if life.rng.random() < 0.7:
            await life.stop(old)
            life.cluster.hosts.remove(old)
            new.number, new.flags = old.number, ()
            life.wipe(new)
        await _start(life, [new])
        await _change(life, [new if host is old else host for host in life.voters], "replace_member", old.name)


async def miss_a_move(life: Life) -> None:
    """Keep one replica away while all other voters get new disks. It must then fetch onto its own log.

    Its disk may be half full, and it or its peers may crash meanwhile. It keeps its entries, and its consumer goes on.
    """
    await resize(life) if len(life.voters) == 1 else None  # an only voter cannot hand its name to another host
    await add_a_read_replica(life) if len(life.voters) < 3 else None
    await life.must_serve()
    host = life.rng.choice(life.cluster.hosts if len(life.voters) >= 3 else life.readers)
    await fetches.fill_the_log(life, life.rng.choice([0, 3, 3]))
    consumer = await settle_at(life, host)
    fetches.fill_half(life, host) if life.rng.random() < 0.4 else None
    await life.stop(host)
    life.away.append(host)
    await life.must_serve()
    await fetches.fill_the_log(life, life.rng.choice([1, 1, 2]))
    for old in [each for each in life.voters if each is not host]:
        await _start(life, [new := life.set_up(old.name, "--join")])
        await _change(life, [new if each is old else each for each in life.voters], "replace_member", old.name)
    host.file.write_text(life.config([*life.voters, host], life.cluster.id))
    life.away.remove(host)
    async with fetches.crashing(life, host, life.cluster.hosts):
        await fetches.await_return(life, host)
        await go_on_at(life, host, consumer)
    await go_on_at(life, host, consumer)


async def flood_with_results(life: Life) -> None:
    """Ask for more results than a disk's queue holds. A replica that was away, or a restored one, runs them at once."""
    await life.must_serve()
    sequel = life.rng.choice(["return", "return", "restore"]) if len(life.voters) >= 3 else "restore"
    life.away += _some(life, life.voters, sequel == "return")
    await life.stop(*life.away)
    await life.must_serve()
    await results.flood(life, life.rng.choice([host for host in life.voters if host not in life.away]))
    if sequel == "return":  # after a change of the epoch it pulls what it has missed
        await _change(life, life.voters, "switch_protocol", life.rng.choice(drawn()))
    life.away.clear()
    await restore(life) if sequel == "restore" else await life.must_serve()
    await settle_at(life, life.rng.choice(life.cluster.hosts))


async def resize(life: Life) -> None:
    """Remove a voter, or add one."""
    if len(life.voters) > life.rng.choice([2, 3, 4]):
        gone = life.rng.choice(life.voters)
        await _change(life, [host for host in life.voters if host is not gone], "remove_members", gone.name)
    else:
        await _start(life, [new := life.set_up("", "--join")])
        await _change(life, [*life.voters, new], "add_members", new.name)


async def add_a_read_replica(life: Life) -> None:
    """Start a read replica, unless there is one."""
    await _start(life, [] if life.readers else [life.set_up("", "--read-replica")])
    await trio.sleep(1.5)  # it has caught up by then


async def back_up(life: Life) -> None:
    """Take a backup amid the faults, or else after their repair."""
    path, due = str(life.new_path("backup")), dict(life.journal.known)

    async def attempt() -> Any:
        found = await life.at(life.rng.choice(life.voters), lambda replica: replica.backup(path))
        return isinstance(found, dict) or found

    if await attempt() is not True:
        await life.until(attempt, "a healthy cluster gives no backup")
    life.saved.append((path, due))


async def restore(life: Life) -> None:
    """Recover from a majority of the disks, or go back to any backup. Each host keeps the release that it has."""
    journal, left = life.journal, _some(life, life.voters, len(life.voters) // 2 + 1)
    is_recovery = life.rng.random() < 0.35 and all(host.replica and host.replica.handle for host in left)
    await back_up(life) if not is_recovery and (not life.saved or life.rng.random() < 0.4) else None
    await _pause(life)
    life.heal(life.troubles)
    drivers = filter(None, (driver_of(handle_of(host)) for host in life.voters))
    life.retained_from = max((each.engine.applied.history.first_checkpoint for each in drivers), default=0)
    await life.stop(*life.cluster.hosts)
    if is_recovery:
        life.saved.append((str(life.new_path("recovered")), journal.known))
        report = epaxos.recover([host.data for host in left], life.saved[-1][0])
        demand(report["complete"], "recover calls a quorum of intact directories incomplete")
    else:
        del life.saved[life.rng.randrange(len(life.saved)) + 1 :]
    life.restored.append(len(life.saved) - 1)
    (path, due), life.protocol = life.saved[-1], life.rng.choice(drawn())
    first = max(_some(life, life.voters, 1, len(life.voters), len(life.voters)), key=lambda host: host.release)
    journal.known, journal.losable = dict(due), journal.losable | set(journal.sent).difference(due)
    for host in life.cluster.hosts:
        life.wipe(host)
    life.tell(f"{path} is restored at {first}, with {life.protocol}")
    config = epaxos.Config.parse(life.config(life.voters, ""))
    restored = epaxos.restore(path, config, first.name, data=first.data)
    life.cluster.id = restored["cluster_id"]
    if life.machine:
        snapshot = restored["backup"]["snapshot"]
        journal.count_from(snapshot["number"] if snapshot else 0)
    for host in life.cluster.hosts:
        host.file.write_text(life.config([*life.voters, host], life.cluster.id))
        host.flags, host.started_version = ("--read-replica",) * (host in life.readers), 0
    await _start(life, [life.rng.choice([*[first] * 9, *life.cluster.hosts])])
    await trio.sleep(life.rng.choice([0, 1.5, 1.5, 1.5]))
    await life.must_serve()


STEPS_A_LIFE: Final = (2, 5)
"""The least and the most steps of a seed."""
SHORT_RUNS_SHARE: Final = 0.01
"""The share of the seeds that consist of short runs, in place of steps. Such a seed costs as much as ten others."""
STEPS: Final[dict[str, tuple[int, Callable[[Life], Awaitable[None]]]]] = {
    "restart": (3, restart),
    "fault": (3, fault),
    "outlast a hung disk": (2, outlast_a_hung_disk),
    "stall": (4, stall),
    "send a burst": (1, bursts.send_a_burst),
    "overload a minority": (1, bursts.overload_a_minority),
    "meet a crowd": (2, callers.meet_a_crowd),
    "serve a worker": (8, serve_a_worker),
    "abandon lists": (2, callers.abandon_lists),
    "ask for large results": (2, results.ask_around_the_bounds),
    "flood with results": (2, flood_with_results),
    "read for long": (3, read_for_long),
    "miss a move": (4, miss_a_move),
    "replace a disk": (2, replace_a_disk),
    "resize": (2, resize),
    "switch the protocol": (2, lambda life: _change(life, life.voters, "switch_protocol", life.rng.choice(drawn()))),
    "add a read replica": (1, add_a_read_replica),
    "use up the threads": (2, host_faults.use_up_threads),
    "change the directory": (1, host_faults.change_directory),
    "delete a directory": (1, host_faults.delete_directory),
    "damage a record": (2, damage_a_record),
    "back up": (1, back_up),
    "restore": (3, restore),
    "deploy": (7, deploy),
    "deploy a format": (4, partial(deploy, is_format=True)),
    "roll back a format": (2, rolling.roll_back_a_format),
    "raise the limits": (1, rolling.raise_the_limits),
    "start old code": (1, start_old_code),
    "forget the machine": (2, forget_the_machine),
    "edit a method": (8, edit_a_method),
}
"""The weight and the function of each kind of step."""
_OF_RESULTS: Final = ("ask for large results", "flood with results")
_OF_MACHINES: Final = ("deploy", "deploy a format", "roll back a format", "start old code", "forget the machine")
_OF_OBJECTS: Final = (
    *("edit a method", "read for long", "miss a move", "restart", "fault", "replace a disk", "resize", "restore"),
    *("switch the protocol", "add a read replica", "back up", "serve a worker"),
)
CHAINS: Final = {
    "5 voters": ("outlast a hung disk",),
    "deploy": ("restore", "restore", "restart", "resize", "replace a disk"),
    "deploy a format": ("replace a disk", "replace a disk", "replace a disk", "restore"),
    "stall": ("restart", "fault"),
    "back up": ("restore",),
    "restore": ("restore", "back up"),
}
"""What tends to follow a step, or the start of a cluster."""


def _kinds_of(life: Life) -> list[str]:
    """Return the kinds of steps that suit a life."""
    if isinstance(life, ObjectLife):
        return list(_OF_OBJECTS)
    unfit = ["edit a method"]
    if life.machine is None:
        unfit += _OF_MACHINES
    else:
        unfit.append("serve a worker")
    if life.machine is None or life.shrunk_by == 1 or life.page_bytes in SMALL_PAGES:  # or results would cost too much
        unfit += _OF_RESULTS
    return [each for each in STEPS if each not in unfit]


async def play(life: Life, steps: list[str]) -> None:
    """Play one seed, and add the kinds of its steps to `steps`."""
    rng = random.Random(life.rng.random())  # apart from the steps' own draws, so that timing does not change the kinds
    consumers = [consumer_of(life, keys) for keys in FOLLOWED]
    with small_bounds(life):
        life.voters = [life.set_up() for _ in range(rng.choice([1, 2, *[3] * 11, 4, 5, 5]))]
        what = life.machine.__name__ if life.machine else "a plain log"
        life.tell(f"-- embed {what} at {len(life.voters)} voters with {life.protocol}, local reads: {life.prefixes}")
        life.tell(f"they retain {'the default' if life.retains_log else life.log_bytes}")
        for host in life.voters:
            host.file.write_text(life.config(life.voters, ""))
        if life.noise.random() < SHORT_RUNS_SHARE and not isinstance(life, ObjectLife):
            steps.append("short runs")
            await short_runs.run_briefly(life)
        else:
            async with upgrades.at_any_version(life):
                await _take_steps(life, rng, steps, consumers)
        await _finish(life, consumers)


async def _bootstrap(life: Life, hosts: list[Host]) -> None:
    """Begin the cluster with these hosts. If voters are missing, it is that of an older release, with late sites."""

    async def have_met() -> bool:
        return len(hosts) == 1 or all(host.has_met for host in hosts)

    with older_bootstrap() if len(hosts) < len(life.voters) else nullcontext():
        await _start(life, hosts)
        await life.must(have_met, "the voters of a new cluster do not meet")


async def _take_steps(life: Life, rng: random.Random, steps: list[str], consumers: Sequence[TextConsumer]) -> None:
    """Start the cluster, and take a few steps while consumers and impatient callers are at work."""
    async with trio.open_nursery() as nursery:
        if not isinstance(life, ObjectLife):
            nursery.start_soon(callers.come_and_go, life)
        for consumer in consumers:
            nursery.start_soon(consumer.run)
        await _bootstrap(life, _some(life, life.voters, len(life.voters), len(life.voters) // 2 + 1))
        await add_a_read_replica(life) if rng.random() < 0.15 else None
        await life.must_serve(*_late(life)) if rng.random() < 0.8 else None
        kind, kinds = f"{len(life.voters)} voters", _kinds_of(life)
        for _ in range(rng.randint(*STEPS_A_LIFE)):
            chain = [each for each in CHAINS.get(kind, ()) if each in kinds]
            usual = rng.choices(kinds, [STEPS[each][0] for each in kinds])[0]
            steps.append(kind := rng.choice(chain) if chain and rng.random() < 0.6 else usual)
            life.tell(f"-- {kind}")
            await STEPS[kind][1](life)
        life.tell("-- the end")
        await life.must_serve()
        nursery.cancel_scope.cancel()


async def _finish(life: Life, consumers: Sequence[TextConsumer]) -> None:
    """Finish the deploy. Every replica must then have the newest version in force, and all must have the same items."""
    life.is_calm, life.slow = True, {}
    for host in [host for host in life.cluster.hosts if host.release != life.release]:
        await life.stop(host)
        host.release = life.release
    await life.must_serve()
    for key in KEYS:
        await life.until(partial(life.at, life.voters[0], partial(life.read, key=key)), "a site does not read")

    async def has_all(replica: epaxos.Replica) -> Any:
        for key in KEYS:
            listing = await life.listing(replica, key, stale=True)
            if len(listing) < len(due := life.journal.due(key)):
                return f"it has {len(listing)} of {len(due)} items"
            life.journal.check(listing, due, replica.name)
            demand(lists.setdefault(key, listing)[: len(listing)] == listing[: len(lists[key])], "replicas differ")
        return retains_enough(life, replica) if life.has_switched(replica) else "it has not switched"

    lists: dict[str, Listing] = {}
    for host in life.cluster.hosts:
        await life.until(partial(life.at, host, has_all), f"a replica does not catch up: {host}")
    for consumer in consumers:
        await life.until(partial(life.at, life.rng.choice(life.cluster.hosts), consumer.read), "a consumer is stuck")
        for key in KEYS:
            consumer.check(key, [item for item, _ in lists[key]])
    callers.check_sessions(life)
