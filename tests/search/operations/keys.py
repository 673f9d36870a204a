"""Keys of mixed types, expiring keys and locks, and `restore --prefix` after a mistake.

The model has what each command reported. After an unknown outcome it begins again under a new prefix.
"""

import uuid
from typing import Any, Final

import trio

from epaxos.client.lock import RELEASE
from epaxos.errors import EpaxosError
from epaxos.kv.fencing import TAKE
from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED
from tests.search.operations.cluster import Entry, Shelf
from tests.search.operations.hosts import Host, Process
from tests.search.operations.ledger import LOCK_MS, Caller, Violation
from tests.search.operations.world import Feature, World

_LOCKS: Final = ("a:native", "b:native", "a:redis-py", "b:redis-py")
_COUNTERS: Final = ("a:native:token", "b:native:token")
_DATA: Final = ("a:string", "b:string", "a:hash", "b:list", "a:large")
_EXPIRING: Final = ("a:session", "b:session", "a:hash:token")
"""The last one is a code that was sent to a user, and no counter."""
_BRIEF: Final = "b:brief"
_NAMES: Final = (*_LOCKS, *_COUNTERS, *_DATA, *_EXPIRING, _BRIEF)
_LOOK: Final = """
local found = {}
for i = 1, #KEYS do
    local kind, value = redis.call('TYPE', KEYS[i]).ok, ''
    if kind == 'string' then value = redis.call('GETRANGE', KEYS[i], -60, -1)
    elseif kind == 'hash' then value = redis.call('HGET', KEYS[i], 'field')
    elseif kind == 'list' then value = table.concat(redis.call('LRANGE', KEYS[i], 0, -1)) end
    found[i] = {value, redis.call('PTTL', KEYS[i]) >= 0 and 1 or 0}
end
return found
"""


async def bring_back(world: World) -> None:
    """Use the keys, take a backup, use them again, delete some by mistake, and restore them."""
    cluster, rng = world.cluster, world.rng
    if Feature.OBJECT in world.features or (host := await world.server()) is None:
        return
    host = next((each for each in cluster.voters if each.is_running and world.troubles_of(each, "wrong clock")), host)
    shelf, cluster.shelf = cluster.shelf or Shelf(f"{world.new_path('keys')}:"), None
    try:
        client = world.clients[host]
        await _use(world, client, shelf, 0.8)
        if Feature.EXPIRY in world.features:
            await client.execute("SET", shelf.prefix + _BRIEF, "brief", "PX", 100)
        if (await world.run("backup", path := world.new_path("backup"))).code != EXIT_DONE:
            return
        saved = dict(shelf.entries)
        await trio.sleep(0.5)
        await _use(world, client, shelf, 0.5)
        lost = [name for name in shelf.entries if name not in _LOCKS and rng.random() < 0.5]
        world.tell(f"a client deletes {' '.join(lost)}")
        await client.execute("DEL", "nothing", *(shelf.prefix + name for name in lost))
        shelf.entries = {name: entry for name, entry in shelf.entries.items() if name not in lost}
        if await _restore(world, host, shelf, saved, path):
            await _use(world, client, shelf, 0.5)
            cluster.shelf = shelf
    except (EpaxosError, KeyError) as error:
        world.tell(f"  the keys are given up: {error!r}")


async def _use(world: World, client: Caller, shelf: Shelf, share: float) -> None:
    """Write about this share of the keys, all at once. Raises the first error of the client."""
    names = [*_DATA, *_EXPIRING * (Feature.EXPIRY in world.features), *_LOCKS * (Feature.LOCKS in world.features)]
    errors: list[EpaxosError] = []

    async def use(name: str, number: int) -> None:
        try:
            await (_turn_lock if name in _LOCKS else _write)(client, shelf, name, number)
        except EpaxosError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        for name in names:
            if world.rng.random() < (share / 4 if name == "a:large" else share):
                nursery.start_soon(use, name, world.rng.getrandbits(128))
    if errors:
        raise errors[0]


async def _write(client: Caller, shelf: Shelf, name: str, number: int) -> None:
    key, value = shelf.prefix + name, b"%d" % (number % 10**6 + 1)
    if name == "a:hash":
        await client.execute("HSET", key, "field", value)
    elif name == "b:list":
        await client.execute("RPUSH", key, value)
        value = shelf.entries.get(name, Entry(b"", False)).value + value
    else:
        value = value.rjust(70_000 if name == "a:large" else 0)
        await client.execute("SET", key, value, *(("PX", LOCK_MS) if name in _EXPIRING else ()))
    shelf.entries[name] = Entry(value[-60:] if name == "a:large" else value, name in _EXPIRING)


async def _turn_lock(client: Caller, shelf: Shelf, name: str, number: int) -> None:
    """Release a lock if it is held. Mostly take it then, as the native client or as redis-py does."""
    key, counter = shelf.prefix + name, f"{name}:token"
    if (held := shelf.entries.pop(name, None)) is not None:
        if not await client.execute("EVAL", RELEASE, 1, key, held.value):
            raise Violation(f"a holder has lost its lock: {name}")
        if number % 2:
            return
    if counter in _COUNTERS:
        value = b"%016x holder" % (number >> 64)
        is_taken, token = await client.execute("EVAL", TAKE, 2, key, shelf.prefix + counter, value, LOCK_MS)
        if is_taken and token <= shelf.tokens.get(counter, 0):
            raise Violation(f"a fencing token is given twice: {token} follows {shelf.tokens[counter]}")
        shelf.tokens[counter], shelf.entries[counter] = token, Entry(b"%d" % token, False)
    else:
        value = uuid.UUID(int=number, version=4).hex.encode()
        is_taken = await client.execute("SET", key, value, "NX", "PX", LOCK_MS)
    if not is_taken:
        raise Violation(f"a lock without a holder is not free: {name}")
    shelf.entries[name] = Entry(value, True)


async def _restore(world: World, host: Host, shelf: Shelf, saved: dict[str, Entry], path: object) -> bool:
    """Restore some keys through one host, and check them. Return False if the outcome is not known."""
    rng, client, before = world.rng, world.clients[host], dict(shelf.entries)
    prefixes, replace = rng.choice([("",), ("",), ("a:",), ("b:", "a:hash")]), rng.random() < 0.5
    (file := world.new_path("file")).write_text(world.config([Host(host.number, host.name)], world.cluster.id))
    words = ["restore", path, "--config", file, *["--replace"] * replace]
    words += "--token-base", max(shelf.tokens.values(), default=0) + 1_000  # the counter of a free lock is ambiguous
    words += [word for prefix in prefixes for word in ("--prefix", shelf.prefix + prefix)]
    if dry := await world.run(*words, "--dry-run") if rng.random() < 0.5 else None:
        await compare(client, shelf, "after a dry run")
    command = await world.run(*words)
    if not _has_report(command):
        if world.is_healthy:
            raise Violation(f"a healthy cluster takes no keys back: {command.last_words}")
        return False
    report, found = command.result, await _look(client, shelf)
    if dry and _has_report(dry) and (dry.code, _counts(dry)) != (command.code, _counts(command)):
        raise Violation(f"a dry run promises something else: {dry.result}, not {report}")
    undecided = {name.removeprefix(shelf.prefix) for name in report.get("names", {}).get("undecided", ())}
    if bool(undecided or not report["keys"]) != (command.code == EXIT_FAILED):
        raise Violation(f"the exit code of a restore contradicts its report: {command.code} for {report}")
    chosen = {name: entry for name, entry in saved.items() if name.startswith(prefixes)}
    written = {name for name in chosen if name in (*_DATA, *_EXPIRING) and (replace or name not in before)}
    written -= undecided & {*_EXPIRING} & before.keys()  # a lock with a value of its holder's choice looks the same
    for name in _LOCKS:
        if found.get(name) != before.get(name):
            how = "takes a lock from its holder" if name in before else "brings a released lock back"
            raise Violation(f"a restore {how}: {name}")
    for name in _COUNTERS:
        if name in chosen and int(found.get(name, Entry(b"0", False)).value) < shelf.tokens.get(name, 0):
            raise Violation(f"a restore sets a counter of fencing tokens back: {name}")
        if name in chosen:
            shelf.entries[name] = found[name]
        elif name not in before:
            shelf.tokens.pop(name, None)
    shelf.entries |= {name: chosen[name] for name in written}
    _check(shelf, found, "after a restore")
    if report["restored"] != len(written):
        raise Violation(f"a restore miscounts its keys: {report}, after it wrote {sorted(written)}")
    return True


def _has_report(command: Process) -> bool:
    return command.code in (EXIT_DONE, EXIT_FAILED) and "keys" in command.result


def _counts(command: Process) -> dict[str, Any]:
    """Return the counts of a report."""
    return {name: count for name, count in command.result.items() if type(count) is int}


async def _look(client: Caller, shelf: Shelf) -> dict[str, Entry]:
    rows = await client.execute("EVAL", _LOOK, len(_NAMES), *(shelf.prefix + name for name in _NAMES))
    return {name: Entry(value, bool(expires)) for name, (value, expires) in zip(_NAMES, rows, strict=True) if value}


async def compare(client: Caller, shelf: Shelf, when: str) -> None:
    """Raise Violation unless the cluster has the keys of the model. Raises the errors of the client."""
    _check(shelf, await _look(client, shelf), when)


def _check(shelf: Shelf, found: dict[str, Entry], when: str) -> None:
    for name in _NAMES:
        if found.get(name) != shelf.entries.get(name):
            raise Violation(f"a key is wrong {when}: {name} is {found.get(name)}, not {shelf.entries.get(name)}")
