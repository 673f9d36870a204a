"""Both sides of the bounds on what logs and commands tell people."""

import logging
import threading

import lmdb
import pytest
import trio

import epaxos
from docs import generate
from epaxos.bench.harness.ports import free_ports
from epaxos.cli.app import run
from epaxos.cli.importing import import_checks, redis_values
from epaxos.command import Entry
from epaxos.engine.apply import results
from epaxos.engine.epochs.lease_table import LeaseTable
from epaxos.engine.snapshot.snapshots import part_key
from epaxos.node.config import Config
from epaxos.node.config.key_help import key_docs
from epaxos.node.health import heap
from epaxos.node.membership.lease_change import describe_leases
from epaxos.node.observe import logging_bridge
from epaxos.node.security import refusal_log
from tests.support.kv import batch


def test_a_differing_result_names_only_a_few_commands():
    five, seven = (results._named([batch(*[(Entry(1, 0, b"k", b"pay"),)] * count)]) for count in (5, 7))
    assert five.count("pay") == seven.count("pay") == 5
    assert "more" not in five and seven.endswith(" and 2 more")


def test_the_log_of_an_epoch_names_only_a_few_leases():
    eight, ten = (describe_leases(LeaseTable.of((b"p%d" % at, ()) for at in range(count))) for count in (8, 10))
    assert eight.count("every voter") == ten.count("every voter") == 8
    assert "more" not in eight and "2 more" in ten


@pytest.mark.trio
async def test_only_a_few_refusals_of_a_period_are_logged(autojump_clock):
    seen = refusal_log.RefusalLog()
    assert sum(seen.should_log(f"127.0.0.{host}:1", "wrong") for host in range(40)) == refusal_log.LINES_MAX


def test_a_logger_that_hangs_loses_the_records_beyond_its_queue(monkeypatch):
    class Hanging(logging.Handler):
        def emit(self, record):
            has_begun.set()
            may_end.wait()
            handled.append(record)

    monkeypatch.setattr(logging_bridge, "RECORDS_MAX", 3)
    has_begun, may_end, handled = threading.Event(), threading.Event(), []
    logger = logging.getLogger("hanging")
    logger.setLevel(logging.DEBUG)
    monkeypatch.setattr(logger, "handlers", [Hanging()])
    log = logging_bridge.LoggingLog("CA", ["CA"], logger)
    log.event("state_fetched")
    has_begun.wait()
    for _ in range(5):
        log.event("state_fetched")
    may_end.set()
    log.close()
    assert (len(handled), log.dropped) == (4, 2)


def test_an_import_names_only_a_few_long_strings(monkeypatch):
    monkeypatch.setattr(import_checks, "NAMED_MAX", 11)
    checks, warnings = import_checks.Checks(), []
    for number in range(12):
        checks.add_long(b"key%d" % number)
        warnings += checks.warnings()
    assert "more" not in warnings[9] and "'key9' and 2 more" in warnings[11]
    assert len(checks._long) == 11


def test_an_import_reads_large_values_in_bounded_pages():
    assert redis_values.is_small(b"hash", 1 << 20) and not redis_values.is_small(b"hash", (1 << 20) + 1)
    assert [redis_values._next_count(count, [b"e"]) for count in (100, 2_000)] == [400, 4_096]


def test_the_reference_repeats_only_short_texts():
    texts = {
        (len(doc.allowed.split()) < 8, generate._allowed(doc) == doc.allowed) for doc in key_docs() if not doc.advanced
    }
    assert texts == {(True, True), (False, True), (False, False)}


def test_a_plan_has_a_column_for_each_site_only_if_they_are_few(tmp_path, capsys):
    def plan(count, length):
        sites = [f"S{number}".ljust(length, "x") for number in range(count)]
        rows = [["", *sites], *([site, *("0" if site == other else "10" for other in sites)] for site in sites)]
        (path := tmp_path / "sites.csv").write_text("".join(",".join(row) + "\n" for row in rows))
        assert run(["plan", str(path), "--replicas", "3", "--protocols", "raft"]) == 0
        return capsys.readouterr().out.splitlines()

    def has_columns(lines):
        return any("protocol" in line and "S2" in line for line in lines)

    assert has_columns(plan(7, 2)) and not has_columns(plan(8, 2))
    assert any("S0".ljust(25, "x") in line for line in plan(3, 25))


def test_inspect_names_only_the_first_damaged_records(tmp_path, cluster_text, capsys):
    async def live():
        config = Config.parse(cluster_text(1, ports=free_ports(2)))
        async with epaxos.open_replica(config, "CA", data=tmp_path / "CA") as replica:
            await replica.append(b"entry")

    trio.run(live)
    for count in 20, 22:
        with lmdb.open(str(tmp_path / "CA" / "records")) as env, env.begin(write=True) as transaction:
            for part in range(count):
                transaction.put(part_key(1, part), b"1234rotten")
        assert run(["inspect", str(tmp_path / "CA")]) == 1
        said = capsys.readouterr().err
        assert said.count("fails its checksum") == 20
        assert ("and 2 more" in said) == (count == 22)


def test_a_large_heap_is_not_collected(monkeypatch):
    collections = []
    monkeypatch.setattr("gc.collect", lambda: collections.append(blocks))
    monkeypatch.setattr("sys.getallocatedblocks", lambda: blocks)
    pools = heap.Pools()
    for blocks in 3_000_000, 1_400_000, 900_000, 800_000:  # noqa: B007
        pools.release()
    assert collections == [900_000]
