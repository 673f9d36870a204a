"""The load `store`: it replays, and the checker of each workload finds a bug that is put into the product."""

import ast
import inspect
import re
import textwrap
from pkgutil import resolve_name
from typing import NamedTuple

import pytest

from epaxos.cli.app import run
from tests.search.operations.seeds import run_seed, run_seeds
from tests.search.operations.store import steps

SEEDS_MAX = 150


class Mutant(NamedTuple):
    workload: str
    function: str
    right: str
    wrong: str
    complaint: str
    first_seed: int = 1
    """The search begins here, to be short. Any change of the draws makes it longer."""


BLOCKED = "kv.server.blocking:BlockedClients"
MUTANTS = {
    "no-push-back": Mutant("Queues", f"{BLOCKED}.push_back", "item.back(reply)", "()", "a job is lost"),
    "no-late-attempt": Mutant(
        "Queues", "kv.server.blocking:Attempt.after_deadline", "self.is_catch_up_read", "True", "a job is lost", 17
    ),
    "no-withdrawal": Mutant(
        "Queues", "kv.server.connection:Connection.input_ended", "len(self._queue) > first", "False", "seen to leave"
    ),
    "no-wake-up": Mutant("Queues", f"{BLOCKED}._on_change", "if queue.waiting", "if False", "blocked beside a job"),
    "a-stop-does-not-drain": Mutant(
        "Queues", "kv.server.gateway:Gateway.accept", "await self.drain()", "pass", "a job is lost", 17
    ),
    "a-removal-does-not-wait": Mutant(
        "Queues", "kv.server.gateway:serve_store", "with membership.serving():", "if True:", "a job is lost", 10
    ),
    "the-longest-waiter-gets-the-job": Mutant(
        "Priorities",
        f"{BLOCKED}.attempted",
        "owner.found = reply",
        "owner = next(iter(self._queues[attempt.item.stock, replies.strings(reply)[0]].waiting)); owner.found = reply",
        "vanishes and comes back",
    ),
    "a-move-is-pushed-back": Mutant(
        "Moves",
        "kv.parse.encode_blocking:_put_back",
        "return ()",
        "return [_one(lists.rpush.code, first.key, reply.split()[1])]",
        "doubled|two workers",
    ),
    "nothing-is-pending": Mutant(
        "Streams", "kv.keyspace.stream:Group.deliver", "self.pending.put(id_, to)", "pass", "neither pending nor"
    ),
    "watch-is-ignored": Mutant(
        "Bank", "kv.commands.transactions:exec_", "if not all(", "if False and all(", "money appears"
    ),
    "a-pipeline-has-no-order": Mutant(
        "Appends", "kv.server.connection:Connection._id_for", "client.is_ordered or ", "", "overtakes an earlier one"
    ),
    "a-read-is-stale": Mutant(
        "Appends",
        "kv.server.connection:Connection._take_packed",
        "client = self._client",
        "client = self._client; client.reads_here = not (client.watched or self._outstanding)",
        "not strictly serializable",
    ),
    "a-first-try-stays": Mutant("Appends", "kv.scripting.calls:Host.undo", "self.journal.undo()", "pass", "doubled"),
    "a-postponed-transaction-stays": Mutant(
        "Appends", "kv.commands.transactions:_run_recorded", "journal.undo()", "pass", "doubled"
    ),
    "a-first-try-is-overtaken": Mutant(
        "Appends", "kv.keyspace.budget:Budget.end", "self.ended.add(_only_reads(command))", "pass", "overtakes"
    ),
    "a-retry-has-a-new-number": Mutant(
        "Counters",
        "client:Client._call",
        "handle, number,",
        "handle, number if self._fifo else session._numbers.take(),",
        "doubled",
    ),
    "a-lock-is-not-watched": Mutant(
        "Locks", "client.lock:_keep", "trio.move_on_at(until_s)", "trio.CancelScope()", "two holders"
    ),
    "a-lock-counts-from-its-reply": Mutant(
        "Locks", "client.lock:_take", "return held, until_s", "return held, trio.current_time() + ttl", "two holders"
    ),
    "a-renewal-counts-from-its-reply": Mutant(
        "Locks", "client.lock:_keep", "until_s = renewed_s", "until_s = trio.current_time() + ttl", "two holders", 15
    ),
    "a-watch-hides-a-new-connection": Mutant(
        "Watches", "client.watch:_Watcher.__anext__", "return Change(None)", "continue", "misses a change"
    ),
    "messages-are-dropped": Mutant(
        "Messages",
        "kv.server.subscriptions:Subscription.on_message",
        "message.encoded(client.dialect)",
        "message.encoded(client.dialect) * (not message.args[-1].endswith(b'7'))",
        "misses a message",
    ),
    "the-time-is-behind": Mutant(
        "Lifetimes",
        "engine.cluster_clock:ClusterClock.time_ms",
        "max(time_ms, 1)",
        "max(time_ms - 30, 1)",
        "no order and no times",
    ),
    "a-cursor-skips-keys": Mutant(
        "Scans",
        "kv.commands.scans:scan",
        "call, next_,",
        "call, next_ and min(next_ + (1 << 60), _CURSOR_MAX),",
        "a scan",
    ),
}


def plant(mutant, monkeypatch):
    """Give a function the code of its edited source, so that all who have imported it get the bug."""
    function = resolve_name(f"epaxos.{mutant.function}")
    function = getattr(function, "run", function)  # a command of the store
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(mutant.right) == 1, "a mutant needs exactly one place"
    tree = ast.parse(source.replace(mutant.right, mutant.wrong))
    tree.body[0].decorator_list = []
    names = dict(function.__globals__)
    exec(compile(tree, function.__code__.co_filename, "exec"), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)


def test_each_workload_has_a_mutant_that_fits_the_code(monkeypatch):
    for mutant in MUTANTS.values():
        with monkeypatch.context() as patch:
            plant(mutant, patch)
    assert {mutant.workload for mutant in MUTANTS.values()} >= {kind.__name__ for kind in steps.WORKLOADS}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.parametrize("clients_at_rest", [None], ids=["unchecked"])  # a planted bug may leak a client's numbers
def test_store_load_finds_a_planted_bug(name, monkeypatch):
    mutant = MUTANTS[name]
    plant(mutant, monkeypatch)
    monkeypatch.setattr(steps, "WORKLOADS", {getattr(steps, mutant.workload): 1})
    for result in run_seeds(run, range(mutant.first_seed, mutant.first_seed + SEEDS_MAX), load="store"):
        if result.violation:
            print(f"seed {result.seed}: {result.violation}")
        if re.search(mutant.complaint, result.violation):
            return
    pytest.fail("it survives")


@pytest.mark.slow
def test_a_seed_of_the_store_has_the_same_trace_again():
    assert run_seed(run, 2, load="store", trace=True).story == run_seed(run, 2, load="store", trace=True).story


def test_a_pop_that_its_task_gave_up_is_not_blocked():
    """A second task of the same client waits for other keys, so the worker is still in its pipeline."""
    assert not run_seed(run, 19300530, load="store").violation


def test_a_seed_of_the_store_that_loops_is_ended(monkeypatch):
    async def loop(*arguments):
        while True:
            pass

    monkeypatch.setattr(steps, "PROCESSOR_S_MAX", 0.1)
    monkeypatch.setattr("tests.search.operations.world.World.found", loop)
    assert "does not end" in run_seed(run, 1, load="store").violation
