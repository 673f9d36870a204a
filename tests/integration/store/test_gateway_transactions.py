"""Transactions, passwords and dialects at the front end: what a connection remembers between its commands."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
import trio.testing

from epaxos.client import Client, ResponseError
from epaxos.command import READ, WHOLE
from epaxos.engine.submission import NO_CLIENT
from epaxos.errors import Rejected, Unknown
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.parse.command_table import TABLE, Shape
from epaxos.kv.scripting.calls import sha1
from epaxos.kv.server.gateway import Gateway
from epaxos.kv.server.transaction import MAX_WATCHED
from epaxos.node.config import Address
from epaxos.node.config.limits import LimitsConfig
from epaxos.packing import footprint, key_hash, unpack_commands
from tests.support.fake_replica import SECRET, FakeReplica, request
from tests.support.gateway import connected, expect, receive, receive_rest, settled, words

pytestmark = pytest.mark.trio

OK = b"+OK\r\n"
QUEUED = b"+QUEUED\r\n"
LOCKED = b"-NOAUTH Authentication required.\r\n"


@asynccontextmanager
async def two(replica: FakeReplica) -> AsyncIterator[tuple[trio.abc.Stream, trio.abc.Stream]]:
    """Two clients of one gateway."""
    async with connected(replica) as alice, connected(replica) as bob:
        yield alice, bob


async def test_a_transaction_is_one_command_of_what_it_touches() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await expect(client, "multi; set a 1; get b; ping; hset h f v", replies=OK + QUEUED * 4)
        assert not replica.submitted
        await expect(client, "exec; get a", replies=b"*4\r\n+OK\r\n$-1\r\n+PONG\r\n:1\r\n$1\r\n1\r\n")
    (run, _) = (each.run for each in replica.submitted)
    assert replica.submitted[0].commands == 1
    touched = footprint(run)
    assert touched.writes == {key_hash(SECRET, key) for key in (b"a", b"b", b"h")}
    assert touched.reads <= touched.writes
    assert not touched.whole_read and not touched.whole_write


@pytest.mark.parametrize(
    ("text", "replies"),
    [
        ("multi; exec", [OK, b"*0\r\n"]),
        ("multi; ping; exec", [OK, QUEUED, b"*1\r\n+PONG\r\n"]),
        ("multi; unwatch; set a 1; exec", [OK, QUEUED, QUEUED, b"*2\r\n+OK\r\n+OK\r\n"]),
        ("multi; ping; dbsize; exec", [OK, QUEUED, QUEUED, b"*2\r\n+PONG\r\n:0\r\n"]),
        ("multi; set a 1 foo; exec", [OK, QUEUED, b"*1\r\n-ERR syntax error\r\n"]),
        ("multi; set a 1; discard; exists a", [OK, QUEUED, OK, b":0\r\n"]),
        ("multi; multi; exec", [OK, b"-ERR MULTI calls can not be nested\r\n", b"*0\r\n"]),
        ("multi; watch a; exec", [OK, b"-ERR WATCH inside MULTI is not allowed\r\n", b"*0\r\n"]),
        ("exec; discard", [b"-ERR EXEC without MULTI\r\n", b"-ERR DISCARD without MULTI\r\n"]),
        ("multi; set a 1; reset; exists a", [OK, QUEUED, b"+RESET\r\n", b":0\r\n"]),
        (
            "multi; get; set a 1; exec; exists a",
            [
                *(OK, b"-ERR wrong number of arguments for 'get' command\r\n", QUEUED),
                *(b"-EXECABORT Transaction discarded because of previous errors.\r\n", b":0\r\n"),
            ],
        ),
        (
            "multi; exec now; exec",
            [
                OK,
                b"-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command\r\n",
                b"-ERR EXEC without MULTI\r\n",
            ],
        ),
    ],
)
async def test_the_queue(text: str, replies: list[bytes]) -> None:
    async with connected(FakeReplica()) as client:
        await expect(client, text, replies=b"".join(replies))


@pytest.mark.parametrize(
    "command",
    ["hello 3", "AUTH x", "client SETNAME me", "client setinfo lib-name x", "config resetstat", "epaxos session open"],
)
async def test_what_changes_more_than_keys_has_no_place_in_a_transaction(command: str) -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        refused = b"-ERR Command not allowed inside a transaction\r\n"
        aborted = b"-EXECABORT Transaction discarded because of previous errors.\r\n"
        await expect(client, f"multi; set a 1; {command}; exec", replies=OK + QUEUED + refused + aborted)
        await expect(client, "client getname; get a", replies=b"$-1\r\n" * 2)
    assert replica.resets == 0


RETURN = sha1(b"return").decode()
SHORTEST = {
    "epaxos": "epaxos session open",
    "eval": "eval return 0",
    "eval_ro": "eval_ro return 0",
    "evalsha": f"evalsha {RETURN} 0",
    "evalsha_ro": f"evalsha_ro {RETURN} 0",
    "script": "script load return",
}


@pytest.mark.parametrize("name", sorted(spec.name for spec in TABLE.values() if spec.shape is Shape.LOCAL))
async def test_what_a_command_is_said_to_touch_is_replicated(name: str) -> None:
    spec = TABLE[name.encode()]
    text = SHORTEST.get(name) or " ".join([name, *["1"] * (abs(spec.arity) - 1)])
    replica = FakeReplica()
    async with connected(replica) as client:
        before = words("watch a; script load return" + ("; multi" if name in ("exec", "discard") else ""))
        await client.send_all(before)
        await settled()
        watched = len(replica.submitted)
        await client.send_all(words(text))
        await settled()
        assert (len(replica.submitted) > watched) == (spec.footprint != "nothing")


async def test_quit_is_not_queued() -> None:
    async with connected(FakeReplica()) as client:
        await client.send_all(words("multi; set a 1; quit"))
        assert await receive_rest(client) == OK + QUEUED + OK


async def test_a_watched_key_that_changed_refuses_the_transaction() -> None:
    async with two(FakeReplica()) as (alice, bob):
        await expect(alice, "watch a b; get a", replies=OK + b"$-1\r\n")
        await expect(bob, "set a 1", replies=OK)
        await expect(alice, "multi; set a 2; exec; get a", replies=OK + QUEUED + b"*-1\r\n$1\r\n1\r\n")
        await expect(alice, "multi; set a 3; exec", replies=OK + QUEUED + b"*1\r\n+OK\r\n")


async def test_nobody_watches_after_unwatch_discard_reset_or_an_end() -> None:
    replica = FakeReplica()
    nothing = replica.kv.digest()
    for end in ("unwatch", "multi; discard", "reset", "multi; get; exec"):
        async with connected(replica) as client:
            await client.send_all(words(f"watch a b; {end}; ping"))
            await settled()
            assert replica.kv.digest() == nothing
            await client.send_all(words("watch a; watch a b"))
            await settled()
            assert replica.kv.digest() != nothing
            await client.aclose()
            await settled()
        assert replica.kv.digest() == nothing


async def test_a_watch_that_was_not_applied_refuses_the_transaction() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client:
        await client.send_all(words("watch a; multi; set a 1; exec"))
        await settled()
        replica.fail(0, Rejected("busy"))
        replica.answer(1)
        expected = b"-BUSY try again: not applied\r\n" + OK + QUEUED + b"*-1\r\n"
        assert await receive(client, len(expected)) == expected


@pytest.mark.parametrize("retries", [0, 1])
async def test_exec_does_nothing_after_watch_with_unknown_outcome(retries: int) -> None:
    replica = FakeReplica(holding=True)
    async with two(replica) as (alice, bob):
        await alice.send_all(words("watch a"))
        await settled()
        replica.fail(0, Unknown("no result"))
        assert (await alice.receive_some()).startswith(b"-UNKNOWN")
        replica.holding = False
        await expect(alice, "watch a; " * retries + "get a", replies=OK * retries + b"$-1\r\n")
        await expect(bob, "set a 1", replies=OK)
        unmarked = replica.kv.digest()
        replica.submit(NO_CLIENT, 1, replica.submitted[0].run, 1, 0)  # the WATCH takes effect late
        await settled()
        assert replica.kv.digest() != unmarked
        await expect(alice, "multi; set a 2; exec", replies=OK + QUEUED + b"*-1\r\n")
        await settled()
        assert replica.kv.digest() == unmarked
        await expect(alice, "watch a; multi; set a 2; exec", replies=OK * 2 + QUEUED + b"*1\r\n+OK\r\n")


@pytest.mark.parametrize("error", [Rejected("no_memory"), Rejected("no_quorum"), Unknown("no result"), None])
@pytest.mark.parametrize("command", ["set a 1", "publish news hello"])
async def test_an_exec_that_does_not_run_leaves_no_marks(error: Rejected | Unknown | None, command: str) -> None:
    """Without an error, the client leaves before its EXEC is proposed."""
    replica = FakeReplica()
    unmarked = replica.kv.digest()
    async with connected(replica) as client:
        await expect(client, f"watch a b; multi; {command}", replies=OK * 2 + QUEUED)
        replica.holding = True
        await client.send_all(words("exec"))
        await settled()
        replica.holding = False
        if error is not None:
            replica.fail(1, error)
            assert (await client.receive_some()).startswith(b"-")
            assert replica.kv.digest() == unmarked
    assert replica.kv.digest() == unmarked


async def test_no_marks_outlast_a_connection_whatever_is_refused() -> None:
    texts = "watch a", "watch a b", "multi", "get a", "exec", "multi; get b; exec", "discard", "unwatch", "reset"
    for seed in range(100):
        rng = random.Random(seed)
        replica = FakeReplica(holding=True)
        unmarked = replica.kv.digest()
        done = 0

        def settle(replica: FakeReplica = replica, rng: random.Random = rng) -> None:
            nonlocal done
            for at, each in enumerate(replica.submitted[done:], done):
                done = at + 1
                if each.waiter is NO_CLIENT or (each.waiter not in replica.cancelled and rng.random() < 0.6):
                    replica.answer(at)
                elif each.waiter not in replica.cancelled:
                    replica.fail(at, Rejected("no_memory"))

        async with connected(replica) as client:
            for _ in range(5):
                settle()
                await client.send_all(words("; ".join(rng.choices(texts, k=3))))
                await settled()
        settle()
        assert replica.kv.digest() == unmarked, seed


async def test_an_exec_that_runs_needs_no_further_command() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await expect(client, "watch a; multi; set a 1; exec", replies=OK * 2 + QUEUED + b"*1\r\n+OK\r\n")
    assert replica.commands == 2


async def replies_to(client: trio.abc.Stream, text: str) -> bytes:
    await client.send_all(words(text))
    await settled()
    return bytes(await client.receive_some())


LONG_WATCH = "watch " + "k" * 101
REFUSED_WATCHES = {
    "keys": "watch " + " ".join(map(str, range(MAX_WATCHED + 1))),
    "key_bytes": LONG_WATCH,
    "too_large_to_parse": "WATCH a " + "k" * (1 << 20),
    "between_others": f"watch a; {LONG_WATCH}; watch b",
    "before_another": f"{LONG_WATCH}; watch b",
    "database": "select 1; watch a; select 0",
}


@pytest.mark.parametrize("name", REFUSED_WATCHES)
@pytest.mark.parametrize(("dialect", "nil"), [(2, b"*-1\r\n"), (3, b"_\r\n")])
async def test_exec_does_nothing_after_refused_watch(name: str, dialect: int, nil: bytes) -> None:
    replica = FakeReplica()
    nothing = replica.kv.digest()
    async with connected(replica, LimitsConfig(key_bytes=100)) as client:
        await replies_to(client, f"hello {dialect}; {REFUSED_WATCHES[name]}")
        assert await replies_to(client, "multi; set a 1; exec") == OK + QUEUED + nil
        assert replica.kv.digest() == nothing
        assert await replies_to(client, "multi; set a 1; exec") == OK + QUEUED + b"*1\r\n+OK\r\n"


@pytest.mark.parametrize("then", ["unwatch", "multi; discard", "reset", "multi; get; exec", "unwatch; watch"])
async def test_exec_runs_once_refused_watch_is_forgotten(then: str) -> None:
    async with connected(FakeReplica(), LimitsConfig(key_bytes=100)) as client:
        found = await replies_to(client, f"{LONG_WATCH}; {then}; multi; {LONG_WATCH}; set a 1; exec")
        assert found.startswith(b"-REJECTED") and found.endswith(b"*1\r\n+OK\r\n")


async def test_exec_runs_after_unknown_outcome_without_watch() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client:
        await client.send_all(words("set b 1"))
        await settled()
        replica.fail(0, Unknown("no result"))
        replica.holding = False
        assert (await replies_to(client, "multi; set a 1; exec")).endswith(b"*1\r\n+OK\r\n")


async def test_what_a_transaction_and_a_watch_hold_is_bounded() -> None:
    limits = LimitsConfig(batch_bytes=4 << 10, key_bytes=100, value_bytes=1_000)
    replica = FakeReplica()
    async with connected(replica, limits) as client:
        await expect(client, "multi", replies=OK)
        answers = []
        for _ in range(37):
            await client.send_all(request(b"SET", b"k", bytes(900)))
            await settled()
            answers.append(bytes(await client.receive_some()))
        assert answers[:35] == [QUEUED] * 35
        assert answers[35].startswith(b"-REJECTED too_large: a transaction of more than")
        await expect(client, "exec", replies=b"-EXECABORT Transaction discarded because of previous errors.\r\n")
    async with connected(replica) as client:
        keys = " ".join(f"k{i}" for i in range(MAX_WATCHED))
        await expect(client, f"watch {keys}; watch k1", replies=OK * 2)
        await expect(
            client, "watch more", replies=b"-REJECTED too_large: 1024 keys are watched at most: not applied\r\n"
        )


@pytest.mark.parametrize("watched", [False, True])
async def test_replies_that_need_no_state_are_bounded_in_a_transaction(watched: bool) -> None:
    """60 000 times INFO is a small transaction, and its replies would take as many megabytes."""
    async with connected(FakeReplica()) as client:
        if watched:
            await expect(client, "watch k", replies=OK)
        await expect(client, "multi", replies=OK)
        for _ in range(60):
            await client.send_all(b"INFO\r\n" * 1_000)
            await receive(client, 1_000 * len(QUEUED))
        await client.send_all(b"EXEC\r\n")
        assert bytes(await client.receive_some()).startswith(b"-REJECTED too_large: replies of more than")
        await expect(client, "multi; ping; exec", replies=OK + QUEUED + b"*1\r\n+PONG\r\n")


async def test_a_transaction_that_writes_writes_all_of_its_keys() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await expect(client, "multi; get a; get b; exec", replies=OK + QUEUED * 2 + b"*2\r\n$-1\r\n$-1\r\n")
        await expect(
            client, "multi; get a; set b 1; dbsize; exec", replies=OK + QUEUED * 3 + b"*3\r\n$-1\r\n+OK\r\n:1\r\n"
        )
    reads, writes = (unpack_commands(each.run)[0] for each in replica.submitted)
    assert [entry.flags for entry in reads] == [READ] * 3
    assert [entry.flags for entry in writes] == [READ, 0, 0, READ | WHOLE]


async def test_a_watched_key_takes_a_place_in_the_footprint() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await expect(client, "watch w; multi; ping; exec", replies=OK * 2 + QUEUED + b"*1\r\n+PONG\r\n")
        await expect(client, "multi; ping; dbsize; exec", replies=OK + QUEUED * 2 + b"*2\r\n+PONG\r\n:0\r\n")
    _, watched, whole = (unpack_commands(each.run)[0] for each in replica.submitted)
    assert [(entry.op, entry.flags, entry.key) for entry in watched] == [
        *((Op.EXEC, READ, b"w"), (Op.WATCH, 0, b"w"), (Op.SAY, 0, b"w")),
    ]
    assert {entry.flags for entry in whole} == {READ | WHOLE}


# ------------------------------------------------------------------------------------------------ passwords, dialects


@asynccontextmanager
async def locked(replica: FakeReplica) -> AsyncIterator[trio.abc.Stream]:
    """A connection to a gateway with a password."""
    client, server = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Gateway(replica, LimitsConfig(), password=b"open sesame").serve, server)
        yield client
        nursery.cancel_scope.cancel()


async def test_nothing_is_done_without_the_password() -> None:
    replica = FakeReplica()
    async with locked(replica) as client:
        await expect(client, "set a 1; get a; ping; multi; select x", replies=LOCKED * 5)
        await expect(client, "get", replies=b"-ERR wrong number of arguments for 'get' command\r\n")
        await expect(client, "nosuch", replies=b"-ERR unknown command 'nosuch', with args beginning with: \r\n")
        wrong = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"
        await expect(client, "auth wrong; auth other open; ping", replies=wrong * 2 + LOCKED)
        assert not replica.submitted
        await client.send_all(request(b"AUTH", b"open sesame") + words("select 0; set a 1; reset; get a"))
        assert await receive_rest_of(client, OK * 3 + b"+RESET\r\n" + LOCKED)
        await client.send_all(request(b"AUTH", b"default", b"open sesame") + words("quit"))
        assert await receive_rest(client) == OK * 2


async def receive_rest_of(client: trio.abc.Stream, expected: bytes) -> bool:
    return await receive(client, len(expected)) == expected


async def test_the_native_client_shows_the_password(monkeypatch: pytest.MonkeyPatch) -> None:
    async with trio.open_nursery() as nursery:

        async def connect(address: Address) -> trio.abc.Stream:
            await trio.lowlevel.checkpoint()
            client, server = trio.testing.memory_stream_pair()
            gateway = Gateway(FakeReplica(), LimitsConfig(), password=b"open sesame")
            nursery.start_soon(gateway.serve, server)
            return client

        def client(password: bytes | None) -> Client:
            return Client(replace(FakeReplica.config, password=password), connect=connect)

        async with client(b"open sesame") as kv:
            assert await kv.set("k", "v")
            assert await kv.get("k") == b"v"
        async with client(b"open barley") as kv:
            for ask in (kv.incr, kv.get):
                with pytest.raises(
                    ResponseError, match="the password of the configuration is not that of CA"
                ) as raised:
                    await ask("k")
                assert raised.value.code == "WRONGPASS"
        async with client(None) as kv:
            with pytest.raises(ResponseError, match="NOAUTH Authentication required"):
                await kv.get("k")
        monkeypatch.setenv("EPAXOS_PASSWORD", "open sesame")
        async with client(b"open barley") as kv:
            assert await kv.set("k", "v"), "the variable comes before the file"


async def test_hello_takes_the_password() -> None:
    async with locked(FakeReplica()) as client:
        await client.send_all(words("hello 3"))
        assert bytes(await client.receive_some()).startswith(b"-NOAUTH HELLO must be called")
        await client.send_all(request(b"HELLO", b"3", b"AUTH", b"default", b"open sesame", b"SETNAME", b"me"))
        assert bytes(await client.receive_some()).startswith(b"%7\r\n")
        await expect(client, "client getname", replies=b"$2\r\nme\r\n")


async def test_the_dialect_changes_after_hello_in_one_pipeline() -> None:
    async with connected(FakeReplica()) as client:
        await client.send_all(words("hset h f v; sadd s a; hgetall h; hello 3; hgetall h; smembers s; spop s 1; get x"))
        await settled()
        before, _, after = bytes(await client.receive_some()).partition(b"%7\r\n")
        assert before == b":1\r\n:1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n"
        assert after.endswith(b"*0\r\n%1\r\n$1\r\nf\r\n$1\r\nv\r\n~1\r\n$1\r\na\r\n~1\r\n$1\r\na\r\n_\r\n")
        await expect(
            client, "lpop none 1; multi; hgetall h; get x; exec", replies=b"_\r\n+OK\r\n" + QUEUED * 2 + IN_RESP3
        )


IN_RESP3 = b"*2\r\n%1\r\n$1\r\nf\r\n$1\r\nv\r\n_\r\n"
