"""`epaxos import` and `epaxos export`, between real Redis servers and a replica. The `redis-server` of PATH is used."""

import json
import math
import random
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import hiredis
import pytest
import redis
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.bench.harness.ports import free_ports
from epaxos.cli.importing import import_keys, redis_connection, redis_values
from epaxos.cli.importing.redis_connection import Source
from epaxos.client import Client
from epaxos.errors import ConfigError, Refused
from epaxos.runtime.terminal.console import Console, foreseen
from tests.conftest import WITHIN_S
from tests.e2e.moving import DEBUG, client, run_here, source, store, url_of
from tests.e2e.redis_pair import redis_server
from tests.support.processes import epaxos

__all__ = ["source", "store"]

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is missing")]

VALUE_BYTES = 896 << 10


async def imported(folder: Path, url: str, *options: str) -> tuple[int, int, dict[str, list[str]]]:
    """Return the exit code, the number of copied keys, and the keys that were named for each reason."""
    done = await epaxos(folder, "import", url, "--json", *options)
    assert "names" in done.out, done.err
    report = json.loads(done.out)
    return done.code, report["copied"], {reason: sorted(keys) for reason, keys in report["names"].items() if keys}


def fill(server: redis.Redis, rng: random.Random, keys: int) -> None:
    """Write random keys of every type, of which some have many elements."""

    def word() -> bytes:
        return rng.choice((b"", b"%d" % rng.randrange(99), rng.randbytes(rng.choice((1, 9, 9, 300)))))

    pipe = server.pipeline(transaction=False)
    for number in range(keys):
        key, count = rng.randbytes(4) + b"\r\n%d" % number, keys * 2 if number < 6 else rng.choice((1, 3, 40))
        match number % 6:
            case 0:
                pipe.set(key, rng.choice((word(), rng.randbytes(rng.choice((2_047, 2_048, 2_049, 70_000))))))
            case 1:
                pipe.rpush(key, *(word() for _ in range(count)))
            case 2:
                pipe.sadd(key, *(word() for _ in range(count)))
            case 3:
                pipe.hset(key, mapping={word(): word() for _ in range(count)})
            case 4:
                scores = 0, 0.1, math.inf, -math.inf, 1e300, 5e-324
                pipe.zadd(key, {word(): rng.choice((*scores, rng.random())) for _ in range(count)})
            case 5:
                for id_ in range(1, count + 1):
                    pipe.xadd(key, {word(): word(), word(): word()}, id=f"{id_}-1")
                for group in rng.sample((b"", b"g", b"\xff"), rng.randrange(3)):
                    pipe.xgroup_create(key, group, "0").xgroup_createconsumer(key, group, "idle")
                    pipe.xreadgroup(group, word(), {key: ">"}, count=rng.randint(1, count)).xack(key, group, "2-1")
                if rng.random() < 0.5:
                    pipe.xdel(key, f"{rng.randint(1, count)}-1")
                if rng.random() < 0.3:
                    pipe.xtrim(key, rng.randrange(count), approximate=False)
        if rng.random() < 0.3:
            pipe.pexpire(key, rng.randrange(10**7, 10**10))
    pipe.execute()


def beyond_the_digest(server: redis.Redis) -> dict[bytes, object]:
    """Return what DEBUG DIGEST leaves out: expiry times, and the groups of streams with their pending entries."""
    found: dict[bytes, object] = {key: server.pexpiretime(key) for key in server.scan_iter(count=1_000)}
    for key in server.scan_iter(_type="stream", count=1_000):
        said = server.xinfo_stream(key)
        groups = [
            (
                [group[name] for name in ("name", "last-delivered-id", "entries-read")],
                [consumer["name"] for consumer in server.xinfo_consumers(key, group["name"])],
                [
                    (each["message_id"], each["consumer"], each["times_delivered"])
                    for each in server.xpending_range(key, group["name"], "-", "+", 10**6)
                ],
            )
            for group in server.xinfo_groups(key)
        ]
        found[key] = found[key], said["last-generated-id"], said["entries-added"], said["max-deleted-entry-id"], groups
    return found


@pytest.mark.trio
@pytest.mark.parametrize("is_large", [pytest.param(False, marks=pytest.mark.thorough), True])
async def test_keys_of_all_types_move_in_and_out(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, is_large: bool
) -> None:
    rng = random.Random(is_large)
    fill(source, rng, 1_500 if is_large else 30)
    source.set(b"", b"")
    if is_large:
        source.mset({b"k" * 65_535: rng.randbytes(VALUE_BYTES), b"longest": rng.randbytes(1 << 25)})
        source.rpush("wide", *(rng.randbytes(VALUE_BYTES - 4) for _ in range(3)))
        members = [rng.randbytes(60) for _ in range(30_000)]
        source.pipeline().sadd("set", *members).rpush("list", *members).expire("list", 10**6).execute()
        source.hset("hash", mapping=dict.fromkeys(members, b"v"))
        source.zadd("zset", {member: rng.random() for member in members})
        assert await imported(tmp_path, url_of(source), "--dry-run") == (0, 0, {})
        assert store.dbsize() == 0
    assert await imported(tmp_path, url_of(source)) == (0, source.dbsize(), {})
    if is_large:
        assert await imported(tmp_path, url_of(source)) == (0, 0, {})

    assert (await epaxos(tmp_path, "backup", str(tmp_path / "b"))).code == 0
    line = sys.executable, "-m", "epaxos", "export", tmp_path / "b", "--json"
    export = await trio.run_process(line, capture_stdout=True, capture_stderr=True)
    assert json.loads(export.stderr) == {"keys": source.dbsize()}
    with redis_server(tmp_path, *DEBUG) as port, client(port) as back:
        for _ in range(2):  # the second time, the keys exist
            await trio.run_process(["redis-cli", "-p", str(port), "--pipe"], stdin=export.stdout, capture_stdout=True)
            assert back.execute_command("DEBUG", "DIGEST") == source.execute_command("DEBUG", "DIGEST")
            assert beyond_the_digest(back) == beyond_the_digest(source)


@pytest.mark.trio
async def test_keys_that_the_store_cannot_hold_are_named(
    source: redis.Redis, store: redis.Redis, tmp_path: Path
) -> None:
    source.mset({"fine": "v", "string": bytes((1 << 25) + 1), "k" * 65_536: "v"})
    source.rpush("list", "fits", bytes(VALUE_BYTES + 1))
    source.xadd("stream", {"f": bytes(2 * VALUE_BYTES)})
    source.pfadd("visitors", "ann")
    named = {"too_large": ["k" * 65_536, "list", "stream", "string"], "hyperloglog": ["visitors"]}
    if b"hexpire" in source.command_list():
        for key, count in (("large", 30_000), ("small", 2)):
            source.hset(key, mapping={f"{field:060}": "v" for field in range(count)})
            source.hexpire(key, 10_000, f"{1:060}")
        named["field_ttl"] = ["large", "small"]
    assert await imported(tmp_path, url_of(source), "--dry-run") == (1, 0, named)
    assert await imported(tmp_path, url_of(source)) == (1, 1, named)
    assert store.keys() == [b"fine"]


@pytest.mark.trio
@pytest.mark.parametrize("room", ["memory_bytes", "map_bytes"])
async def test_a_dry_run_names_what_the_cluster_could_not_serve(source: redis.Redis, tmp_path: Path, room: str) -> None:
    async def dry_run() -> tuple[int, dict[str, Any], str]:
        done = await epaxos(tmp_path, "import", url_of(source), "--json", "--dry-run")
        return done.code, json.loads(done.out), done.err

    async with local_cluster(ClusterSpec(names=("CA",), directory=tmp_path, limits={room: 100 << 20})) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        source.set("fits", bytes(VALUE_BYTES))
        source.execute_command("DEBUG", "SLEEP", 0)
        for _ in range(2):  # the commands of the first run are not a finding of the second
            assert (await dry_run())[::2] == (0, "")

        source.config_set("maxmemory-policy", "allkeys-lru")
        source.set("page", bytes(VALUE_BYTES + 1))
        source.pipeline(transaction=False).bitpos("page", 1).bitpos("fits", 1).memory_stats().execute()
        code, report, said = await dry_run()
        assert (code, report["eviction_policy"], report["too_long_for_set"]) == (0, "allkeys-lru", ["page"])
        assert report["missing_commands"] == {"bitpos": 2, "memory|stats": 1}
        assert all(word in said for word in ("evict", "BITPOS (2), MEMORY STATS (1)", "'page'"))

        if room == "memory_bytes":  # few bytes in Redis, and many objects here
            source.eval("for i = 1, 40000 do redis.call('zadd', i, 1, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6, 7, 7) end", 0)
        else:
            source.rpush("list", *[bytes(800_000)] * 25)
        code, report, said = await dry_run()
        assert (code, report["fits"], f"limits.{room}" in said) == (1, False, True)


@pytest.mark.trio
async def test_a_source_may_lack_the_commands_that_hosts_remove(store: redis.Redis, tmp_path: Path) -> None:
    lacking = [word for name in ("MEMORY", "COMMAND", "AUTH") for word in ("--rename-command", name, "")]
    with redis_server(tmp_path, *lacking) as port, client(port) as server:
        fill(server, random.Random(1), 12)
        server.rpush("long", *range(2_000))
        server.bitpos("none", 1)
        assert await imported(tmp_path, url_of(server), "--dry-run") == (0, 0, {})
        assert await imported(tmp_path, url_of(server)) == (0, 13, {})
        done = await epaxos(tmp_path, "import", f"redis://:secret@127.0.0.1:{port}")  # its error repeats the arguments
        assert (done.code, "refuses the login" in done.err, "secret" in done.err) == (1, True, False), done.err


@pytest.mark.trio
@pytest.mark.parametrize(("event", "code"), [("pexpireat session 1", 0), ("set kept other", 1), ("del kept", 1)])
async def test_an_expiry_at_a_replica_of_redis_is_not_a_write(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str, code: int
) -> None:
    source.config_set("repl-diskless-sync-delay", 0)
    source.mset({"kept": "v", "stays": "v"})
    source.set("session", "v", ex=10_000)
    real, port = import_keys._info, str(source.get_connection_kwargs()["port"])
    infos: list[object] = []

    async def disturbed(server: redis_connection.Connection) -> dict[str, str]:
        if infos:  # as for an expiry, the master passes a PEXPIREAT of the past on as a deletion
            source.execute_command(*event.split())
            assert source.wait(1, int(WITHIN_S * 1_000))
        infos.append(server)
        return await real(server)

    monkeypatch.setattr(import_keys, "_info", disturbed)
    (tmp_path / "replica").mkdir()
    with redis_server(tmp_path / "replica", "--replicaof", "127.0.0.1", port) as its_port, client(its_port) as replica:
        assert source.wait(1, int(WITHIN_S * 1_000))
        assert await run_here(replica, tmp_path) == code


@pytest.mark.trio
async def test_a_numbered_database_comes_through_tls_and_a_login(store: redis.Redis, tmp_path: Path) -> None:
    crt, key, (tls_port,) = tmp_path / "c.crt", tmp_path / "c.key", free_ports(1)
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=redis -addext subjectAltName=IP:127.0.0.1"
    await trio.run_process([*request.split(), "-out", crt, "-keyout", key], stderr=subprocess.DEVNULL)
    options = f"--tls-port {tls_port} --tls-cert-file {crt} --tls-key-file {key} --tls-ca-cert-file {crt}"
    with redis_server(tmp_path, *options.split()) as port, client(port, db=3) as server:
        server.execute_command("ACL", "SETUSER", "ann", "on", ">s/cret", "~*", "+@read", "+@connection", "+info")
        server.mset({"cart:1": "v", "page:1": "v"})
        store.mset({"a": "of another program", "acart:2": "likewise"})
        url = f"rediss://ann:s%2Fcret@127.0.0.1:{tls_port}/3?ssl_ca_certs={crt}&ssl_certfile={crt}&ssl_keyfile={key}"
        assert await imported(tmp_path, url, "--match", "cart:*", "--prefix", "[a]") == (0, 1, {})
        assert 'prefixes = ["[a]"]' in (await epaxos(tmp_path, "import", url, "--prefix", "[a]", "--dry-run")).err
        assert sorted(store.keys()) == [b"[a]cart:1", b"a", b"acart:2"]
        for wrong, why in (
            (url.replace("%2F", "e"), "WRONGPASS"),
            (url.partition("?")[0], "?ssl_ca_certs=FILE"),
            (f"redis://127.0.0.1:{tls_port}", "rediss://"),
        ):
            done = await epaxos(tmp_path, "import", wrong)
            assert (done.code, why in done.err, "cret" in done.err) == (1, True, False), done.err


@pytest.mark.trio
@pytest.mark.parametrize("event", ["before the comparison", "after the comparison", "death"])
async def test_an_import_fails_if_its_source_changes_or_dies(
    source: redis.Redis,
    store: redis.Redis,
    tmp_path: Path,
    event: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    source.mset({"written": "old", "deleted": "old"})
    real = import_keys.KeyImport._pass

    async def disturbed(self: import_keys.KeyImport, title: str, *arguments: Any, **more: Any) -> None:
        if event == "death" and title == "comparing":
            source.shutdown(nosave=True)
        elif title.startswith("looking" if event.startswith("after") else "comparing"):
            source.mset({"written": "new", "added": "new"})
            source.delete("deleted" if title == "comparing" else "added")
        await real(self, title, *arguments, **more)

    monkeypatch.setattr(import_keys.KeyImport, "_pass", disturbed)
    run = run_here(source, tmp_path, as_json=False)
    if event == "death":
        with pytest.raises(ExceptionGroup) as caught:
            await run
        assert isinstance(error := foreseen(caught.value), Refused)
        assert "the connection to the source" in str(error)
        return
    assert await run == 1
    out, err = capsys.readouterr()
    assert "the source was written to" in err
    expected = ["'added': changed meanwhile", "'deleted': only in the cluster", "'written': changed meanwhile"]
    assert sorted(out.splitlines()[:-1]) == (expected if event.startswith("before") else [])


@pytest.mark.trio
async def test_values_arrive_on_both_sides_of_the_sizes_that_choose_their_way(
    source: redis.Redis, store: redis.Redis, tmp_path: Path
) -> None:
    strings = {b"string %d" % size: bytes(size) for size in (2_047, 2_048, 2_049)}
    source.mset(strings)
    for count in range(1, 12):
        for number in range(count):
            source.xadd(f"stream {count}", {"number": number})
    assert await run_here(source, tmp_path) == 0
    assert store.mget(list(strings)) == list(strings.values())
    assert all(store.xrange(key) == source.xrange(key) for key in source.keys("stream *"))


@pytest.mark.trio
async def test_streams_share_their_round_trips(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in map(str, range(100)):
        source.pipeline().xadd(key, {"f": "v"}, id="1-1").xgroup_create(key, "g", "0").execute()
        source.xreadgroup("g", "ann", {key: ">"})
    round_trips: list[object] = []

    def counted(real: Any) -> Any:
        def call(*arguments: Any) -> Any:
            if getattr(arguments[0], "_is_replica", True):
                round_trips.append(real)
            return real(*arguments)

        return call

    fill_long = "for i = 1, ARGV[1] do redis.call('xadd', KEYS[1], '*', 'event', 'completed', 'job', i) end"
    for key, count in (*((f"queue {number}", 100) for number in range(30)), ("events", 10_000)):
        source.eval(fill_long, 1, key, count)
    for owner, name in ((Client, "execute"), (redis_connection.Connection, "_receive")):
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))
    assert await run_here(source, tmp_path, as_json=False) == 0
    assert len(round_trips) < 60
    assert beyond_the_digest(store) == beyond_the_digest(source)

    source.xack("0", "g", "1-1")
    store.xack("1", "g", "1-1")
    store.xgroup_createconsumer("2", "g", "bob")
    store.delete("3")
    store.set("3", "v")
    assert await imported(tmp_path, url_of(source)) == (1, 0, {"existing": ["0", "1", "2", "3"]})


@pytest.mark.trio
@pytest.mark.parametrize("fault", ["RPUSH", "PEXPIRE", "EXEC", "deleted"])
@pytest.mark.parametrize("count", [3_000, 30_000])
async def test_a_large_key_is_whole_although_a_command_of_its_pipeline_fails(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, count: int
) -> None:
    source.rpush("list", *(f"{number:040}" for number in range(count)))
    real, word, injected = redis_connection.Connection.exchange, fault.replace("deleted", "RPUSH").encode(), []

    async def exchange(self: redis_connection.Connection, commands: list[bytes]) -> list[Any]:
        places = [at for at, each in enumerate(commands) if each.split(b"\r\n")[2] == word]
        if injected or not places:
            return await real(self, commands)
        injected.append(at := places[len(places) // 2])
        instead = b"FLUSHALL\r\n" if fault == "deleted" else b"DISCARD\r\n"
        replies = await real(self, [*commands[:at], instead, *commands[at + 1 :]])
        replies[at] = 1 if fault == "deleted" else hiredis.ReplyError("BUSY not applied")
        return replies

    monkeypatch.setattr(redis_connection.Connection, "exchange", exchange)
    assert await run_here(source, tmp_path) == 0
    assert injected and store.keys() == [b"list"] and store.ttl("list") == -1
    assert store.lrange("list", 0, -1) == source.lrange("list", 0, -1)


@pytest.mark.trio
async def test_progress_moves_within_a_large_key(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.set("large", bytes(3_000_000))
    shown = trio.Event()

    def progress(self: Console, text: str) -> None:
        if text.startswith("copying: 0 of 1 keys") and not text.endswith(" 0.0 MB read"):
            shown.set()

    async def held(*arguments: Any) -> AsyncIterator[Any]:
        async for page in redis_values.pages(*arguments):
            with trio.fail_after(WITHIN_S):
                await shown.wait()
            yield page

    monkeypatch.setattr(Console, "progress", progress)
    monkeypatch.setattr(import_keys, "pages", held)
    assert await run_here(source, tmp_path, as_json=False) == 0


@pytest.mark.trio
async def test_a_wrong_url_is_explained(
    source: redis.Redis, store: redis.Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.set("a", "v")
    done = await epaxos(tmp_path, "import", url_of(store), "--prefix", "again:")
    assert (done.code, "a replica of epaxos" in done.err, store.keys()) == (2, True, [b"a"]), done.err
    assert await imported(tmp_path, url_of(source, 5)) == (1, 0, {})
    with pytest.raises(Refused, match=r": Connection refused$"):
        await Source.parse(f"redis://127.0.0.1:{free_ports(1)[0]}").connect()
    without_tls = Source.parse(url_of(source).replace("redis:", "rediss:"))
    monkeypatch.setattr(redis_connection, "CONNECT_S", 3.0)
    with pytest.raises(Refused, match="write redis://"):
        await without_tls.connect()


@pytest.mark.trio
async def test_a_node_of_a_redis_cluster_is_refused(store: redis.Redis, tmp_path: Path) -> None:
    with redis_server(tmp_path, "--cluster-enabled", "yes", "--cluster-port", str(*free_ports(1))) as port:
        done = await epaxos(tmp_path, "import", f"redis://127.0.0.1:{port}")
    assert (done.code, "Redis Cluster" in done.err) == (2, True), done.err


@pytest.mark.quick
def test_the_source_gets_only_its_own_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EPAXOS_PASSWORD", "of the cluster")
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)
    assert Source.parse("redis://127.0.0.1").login == ()
    monkeypatch.setenv("REDISCLI_AUTH", "its own")
    assert Source.parse("redis://ann@127.0.0.1/2")[1:3] == (2, ("ann", b"its own"))
    for wrong in ("dump.rdb", "redis://127.0.0.1/x", "redis://:pass/word@127.0.0.1", "redis://127.0.0.1:port"):
        with pytest.raises(ConfigError) as caught:
            Source.parse(wrong)
        assert "pass/word" not in str(caught.value)
