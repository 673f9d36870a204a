"""The machines of the examples are what `check_machine` asks for, with the keys that the examples name."""

import asyncio
import importlib
import json
from pathlib import Path
from random import Random

import pytest

import epaxos
from epaxos.testing import check_machine, cluster

Made = tuple[bytes, list[bytes], list[bytes]]


def ledger(rng: Random) -> Made:
    account = rng.choice((b"alice", b"bob", b"eve"))
    return account + b" %d" % rng.randrange(-5, 9), [], [account]


def payments(rng: Random) -> Made:
    account = rng.choice(("alice", "bob", "eve"))
    payment = ["pay", account, rng.randrange(-5, 9), f"r{rng.randrange(30)}", rng.choice((None, None, 1)), "CA"]
    return json.dumps(rng.choice((payment, payment, ["sent", account, 1]))).encode(), [], [account.encode()]


def jobs(rng: Random) -> Made:
    command = rng.choice((b"put %d", b"put %d", b"take %d", b"done %d"))
    return command % rng.randrange(6), [], [b"jobs"]


def settings(rng: Random) -> Made:
    key = rng.choice((b"colour", b"size", b"shape"))
    return b"set %b v %d" % (key, rng.randrange(9)), [], [key]


def balance(rng):
    account = rng.choice(("alice", "bob", "eve"))
    return lambda ledger: ledger.balances.get(account, 0), [account.encode()]


def last_event(rng):
    account = rng.choice(("alice", "bob", "eve"))
    return lambda ledger: ledger.last(account), [account.encode()]


def amount(rng):
    article = rng.choice(("alice", "bob", "eve"))
    return lambda stock: stock.amount_of(article), [article.encode()]


def counts(rng):
    return lambda jobs: (len(jobs.waiting), len(jobs.taken)), [b"jobs"]


def setting(rng):
    key = rng.choice((b"colour", b"size", b"shape"))
    return lambda settings: settings.values.get(key.decode()), [key]


@pytest.mark.parametrize(
    ("module", "name", "commands", "reads"),
    [
        ("ledger", "Ledger", ledger, balance),
        pytest.param("payments", "Ledger", payments, last_event, marks=pytest.mark.slow),
        pytest.param("stock", "Stock", ledger, amount, marks=pytest.mark.slow),
        ("jobs", "Jobs", jobs, counts),
        pytest.param("settings", "Settings", settings, setting, marks=pytest.mark.slow),
    ],
)
@pytest.mark.thorough
def test_the_example_machine_passes_the_machine_check(module, name, commands, reads, repository, monkeypatch):
    monkeypatch.syspath_prepend(str(repository / "examples"))
    report = check_machine(getattr(importlib.import_module(module), name), commands, reads=reads)
    assert report.hash_seeds == 2 and (report.pairs > 100 or module == "jobs")


@pytest.mark.thorough
def test_the_test_of_the_box_office_passes(repository, monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(str(repository / "examples" / "boxoffice"))
    importlib.import_module("test_office").test_a_hold_outlives_its_region_and_expires(tmp_path)


@pytest.mark.thorough
def test_each_payment_is_booked_and_mailed_once(repository, monkeypatch):
    async def scenario():
        receipts = asyncio.Queue()
        async with cluster(example.Ledger) as sites, asyncio.timeout(120):
            first = await example.pay(sites.replicas["CA"], "alice", 100, "r1")
            await sites.stop("CA")
            assert await example.pay(sites.replicas["VA"], "alice", 100, "r1") == first
            with pytest.raises(epaxos.Refused, match="another payment"):
                await example.pay(sites.replicas["VA"], "alice", 5, "r1")
            with pytest.raises(example.StaleVersion):
                await example.pay(sites.replicas["VA"], "alice", -30, "r2", expected=0)
            await example.pay(sites.replicas["VA"], "alice", -30, "r2", expected=1)
            await sites.replace_disk("CA")
            tasks = [asyncio.create_task(example.send_receipts(each, receipts.put)) for each in sites.replicas.values()]
            reports = (entry async for entry in sites.replicas["IR"].log() if b"sent" in entry.payload)
            for _ in range(2):
                await anext(reports)
            assert receipts.qsize() == 2
            for task in tasks:
                task.cancel()

    monkeypatch.syspath_prepend(str(repository / "examples"))
    example = importlib.import_module("payments")
    asyncio.run(scenario())


def test_two_jobs_of_one_name_are_two_jobs(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(repository / "examples"))
    machine = importlib.import_module("jobs").Jobs()
    for command in (b"put wash", b"put wash"):
        machine.apply(command)
    assert [machine.apply(b"take %b" % worker) for worker in (b"alice", b"bob")] == [b"1 wash", b"2 wash"]
    machine.apply(b"done 1")
    assert json.loads(b"".join(machine.save())) == [[], 2, {"2": ["wash", "bob"]}]
