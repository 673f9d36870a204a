"""Local reads with real processes: the page of the manual, and a holder that is frozen and cut off."""

import asyncio
import json
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

import epaxos
from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.bench.harness.wan import open_wan
from epaxos.bench.load.resp import ErrorReply, RespConnection
from epaxos.testing.checkers.record import Part
from epaxos.testing.client_history import Action, Execute, History, read
from epaxos.topology import load
from tests.conftest import WITHIN_S
from tests.support.operator import Operator, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_the_page_turns_local_reads_on_and_a_stopped_holder_gives_up_its_lease(tmp_path: Path) -> None:
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack)
        operator.found("CA", "VA", "IR")
        assert "'JP' is no voter" in operator.type("epaxos local-reads add a: --at CA,JP", exit_code=2)
        assert "not 1000" in operator.type("epaxos local-reads add {1..1000}:", exit_code=2)
        warning, outcome = operator.type("epaxos local-reads add a: --lease-ms 30000 --dry-run --json").splitlines()
        assert "commands time out after" in warning and json.loads(outcome)["dry_run"]
        assert "depend on the rates of clocks" in operator.follow("local-reads.md", "Turn it on")
        operator.replicas["VA"].terminate()
        assert operator.replicas["VA"].wait(WITHIN_S) == 0
        assert "no longer wait for VA: shutdown" in (tmp_path / "VA.log").read_text()
        until(lambda: "revoked" in operator.type("epaxos local-reads"))
        shown = json.loads(operator.type("epaxos local-reads --json"))
        assert {row["prefix"]: row["holders"] for row in shown["prefixes"]} == {
            "config:": ["CA", "VA", "IR"],
            "eu:": ["IR"],
        }


@pytest.mark.trio
async def test_a_holder_that_was_frozen_and_cut_off_returns_no_old_value(tmp_path: Path) -> None:
    matrix, history, keys = load("gryff5").only(("CA", "VA", "OR")), History(), [b"config:a", b"config:b"]
    with trio.fail_after(WITHIN_S):
        async with AsyncExitStack() as stack:
            wan = await stack.enter_async_context(open_wan(matrix, mbit_per_s=100))
            spec = ClusterSpec(names=matrix.sites, directory=tmp_path, wan=wan)
            cluster = await stack.enter_async_context(local_cluster(spec))
            await cluster.read_locally(b"config:", within_s=WITHIN_S)
            holder = await stack.enter_async_context(RespConnection(await cluster.connect("VA")))

            async def call(site: str, action: Action, execute: Execute | None = None) -> None:
                """Repeat a command until it is answered. One that fails is in the history with an unknown outcome."""
                while True:
                    with suppress(ErrorReply):
                        await history.call(site, action, execute or partial(cluster.ask, site))
                        return
                    await trio.sleep(0.2)

            while not (await cluster.status("VA"))["local_reads"]["local_reads"]:
                await holder.call("GET", keys[0])
            await call("VA", read(keys), holder.call)
            for link in wan.links_of("VA"):
                link.cut()
            async with trio.open_nursery() as nursery:
                with cluster.frozen("VA"):
                    for site, key in zip(("CA", "OR"), keys, strict=True):
                        await call(site, Action((b"SET", key, b"new"), (Part(key, "set", b"new"),), pure=False))
                    nursery.start_soon(call, "VA", read(keys[:1]), holder.call)  # it waits in the holder's socket
                    await trio.testing.wait_all_tasks_blocked()
                nursery.start_soon(call, "VA", read(keys))
                await cluster.wait_until(
                    "VA", lambda _, status: status["local_reads"]["state"] != "leased", within_s=WITHIN_S, what="run"
                )
                for link in wan.links_of("VA"):
                    link.heal()
    judgement = history.judge()
    assert judgement.sound, history.explain(judgement)
    assert [b"new", b"new"] in [entry.reply for entry in history.entries if entry.client == "VA"]


class Flags(epaxos.Replicated):
    @epaxos.reads
    def count(self) -> int:
        return 0


def test_a_replicated_object_reads_locally_under_threads_and_asyncio(tmp_path: Path) -> None:
    with ExitStack() as stack:
        config = Operator(tmp_path, stack).configure("CA")
    with epaxos.replicate(Flags, config, "CA", data=tmp_path / "threads") as flags:
        replica = epaxos.replica_of(flags)
        replica.local_reads("")
        until(lambda: flags.count() == 0 and replica.status()["local_reads"]["local_reads"])

    async def main() -> None:
        async with epaxos.replicate(Flags, config, "CA", data=tmp_path / "asyncio") as awaited:
            await epaxos.replica_of(awaited).local_reads("")
            while not epaxos.replica_of(awaited).status()["local_reads"]["local_reads"]:
                await awaited.count()

    asyncio.run(asyncio.wait_for(main(), WITHIN_S))
