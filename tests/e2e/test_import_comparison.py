"""The verdict of `epaxos import` on a generated table of keys, whose type, value and TTL differ between the sides."""

import json
import shutil
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import redis

from epaxos.cli.importing import import_keys, redis_values
from epaxos.kv import rebuild
from tests.e2e.moving import run_here, source, store
from tests.support.pairs import Pairs

__all__ = ["source", "store"]

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is missing")]

TYPES = ("string", "list", "set", "hash", "zset", "stream")
PAGE_BYTES = 8_192
SIZES = {"empty": (0, 0), "small": (2, 9), "many commands": (20, 110), "pages": (20, 900)}
"""The number of elements, and their length. A string is all of them in a row."""
VALUES = ("equal", "first differs", "last differs", "detail differs", "longer", "shorter")
END_MS = 4_000_000_000_000
TTLS = {
    "none": (0, 0),
    "equal": (END_MS, END_MS),
    "differs": (END_MS, END_MS + 1),
    "source only": (END_MS, 0),
    "cluster only": (0, END_MS),
}
MODES = ("dry", "dry replace", "keep", "replace", "lost")
"""With `lost`, the comparison finds the keys of the table in the cluster, as if written after the copy."""
IMPOSSIBLE = (
    {"size": ["empty"], "type": ["list", "set", "hash", "zset"]},
    {"size": ["empty"], "value": ["first differs", "last differs", "detail differs", "shorter"]},
    {"value": ["detail differs"], "type": ["string", "set"]},
    {"sides": ["source only", "cluster only"], "value": list(VALUES[1:])},
)


def table() -> Pairs:
    pairs = Pairs(
        type=TYPES,
        size=SIZES,
        sides=("both", "other type", "source only", "cluster only"),
        value=VALUES,
        ttl=TTLS,
        mode=MODES,
    )
    for two in IMPOSSIBLE:
        pairs.exclude(**two)
    return pairs


def generated() -> list[dict[str, str]]:
    """Return cases for all pairs. One difference hides another, so each also comes alone, for every type and size."""
    drawn, cases = table(), []
    for case in drawn.cases(seed=1, times=2):
        drawn.count(**case)
        cases.append(case)
    alone = [*((value, "equal") for value in VALUES[1:]), *(("equal", ttl) for ttl in TTLS)]
    for kind, size, (value, ttl) in product(TYPES, SIZES, alone):
        mode = ("dry", "keep", "lost")[len(cases) % 3]
        case = {"type": kind, "size": size, "sides": "both", "value": value, "ttl": ttl, "mode": mode}
        if not any(all(case[name] in values for name, values in two.items()) for two in IMPOSSIBLE):
            cases.append(case)
    return cases


def write(server: redis.Redis, key: str, kind: str, size: str, value: str, end_ms: int) -> None:
    count, length = SIZES[size]
    items = [f"{at:0{length}}" for at in range(count + (value == "longer") - (value == "shorter"))]
    if value in ("first differs", "last differs"):
        items[0 if value == "first differs" else -1] = "x" * length
    details = [int(value == "detail differs" and item == items[-1]) for item in items]
    pipe = server.pipeline(transaction=False)
    match kind:
        case "string":
            pipe.set(key, "".join(items))
        case "list":
            pipe.rpush(key, *(reversed(items) if any(details) else items))
        case "set":
            pipe.sadd(key, *items)
        case "hash":
            pipe.hset(key, mapping=dict(zip(items, details, strict=True)))
        case "zset":
            pipe.zadd(key, dict(zip(items, details, strict=True)))
        case "stream":
            pipe.xgroup_create(key, "group", "0", mkstream=True)
            for at, item in enumerate(items, 1):
                pipe.xadd(key, {"field": item}, id=f"{at}-1")
            if size == "pages":  # so that only XPENDING shows a difference
                pipe.xgroup_createconsumer(key, "group", "c1")
            for at, detail in enumerate(details, 1):
                if size == "pages" or at == len(items):
                    pipe.xclaim(key, "group", f"c{detail}", 0, [f"{at}-1"], time=1_000, retrycount=1, force=True)
    if end_ms:
        pipe.pexpireat(key, end_ms)
    pipe.execute()


def content(server: redis.Redis, key: str) -> object:
    """Read a key in another way than the import does."""
    readers = {
        b"none": lambda: None,
        b"string": lambda: server.get(key),
        b"list": lambda: server.lrange(key, 0, -1),
        b"set": lambda: server.smembers(key),
        b"hash": lambda: server.hgetall(key),
        b"zset": lambda: server.zrange(key, 0, -1, withscores=True),
        b"stream": lambda: (server.xrange(key), server.xpending(key, "group")),
    }
    return (kind := server.type(key)), readers[kind](), server.pexpiretime(key)


def verdict(sides: str, value: str, ttl: str, mode: str, **_: str) -> str | None:
    if sides == "cluster only":
        return "only_in_cluster"
    if (sides, value) == ("both", "equal") and ttl in ("none", "equal"):
        return None
    if mode == "lost":
        return "changed"
    return None if sides == "source only" or "replace" in mode else "existing"


@pytest.mark.thorough
@pytest.mark.trio
async def test_each_difference_is_named_and_nothing_else(
    source: redis.Redis,
    store: redis.Redis,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(redis_values, "PAGE_BYTES", PAGE_BYTES)
    monkeypatch.setattr(redis_values, "_SMALL_STREAM_BYTES", PAGE_BYTES)
    monkeypatch.setattr(redis_values, "_PAGE_PENDING", 2)
    monkeypatch.setattr(rebuild, "ELEMENTS_MAX", 2)
    paged: set[bytes] = set()
    real = import_keys.KeyImport._compare_large
    monkeypatch.setattr(import_keys.KeyImport, "_compare_large", lambda *a, **k: paged.add(a[2].key) or real(*a, **k))
    reached, cases = table(), generated()

    async def copy_nothing(*_: Any) -> None:
        pass

    for mode in MODES:
        keys = {f"{at} {case}": case for at, case in enumerate(cases) if case["mode"] == mode}
        for server in (source, store):
            server.flushall()
        for at, (key, case) in enumerate(keys.items()):
            kind, sides, (source_ms, cluster_ms) = case["type"], case["sides"], TTLS[case["ttl"]]
            if sides != "cluster only":
                write(source, key, kind, case["size"], "equal", source_ms)
            if sides == "other type":
                others = [each for each in (TYPES if case["size"] != "empty" else ("string", "stream")) if each != kind]
                kind = others[at % len(others)]
            if sides != "source only":
                write(store, key, kind, case["size"], case["value"], cluster_ms)
        before = {key: content(store, key) for key in keys}
        if mode == "lost":
            monkeypatch.setattr(import_keys.KeyImport, "_copy", copy_nothing)

        code = await run_here(source, tmp_path, replace="replace" in mode, dry_run="dry" in mode)

        names = json.loads(capsys.readouterr().out)["names"]
        named = {key: reason for reason, its in names.items() for key in its}
        assert named == {key: reason for key, case in keys.items() if (reason := verdict(**case))}
        assert code == 1
        for key, case in keys.items():
            sides = case["sides"]
            is_copied = sides != "cluster only" and (mode == "replace" or (mode, sides) == ("keep", "source only"))
            assert content(store, key) == (content(source, key) if is_copied else before[key]), key
            assert (key.encode() in paged) == (case["size"] == "pages" and sides != "cluster only"), key
            reached.count(**case)
        assert set(store.keys()) <= {key.encode() for key in keys}
    reached.check()
