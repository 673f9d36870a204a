"""The random test of operations finds each rule that is taken out of a replica's defence against its host."""

import re
import socket
from contextlib import nullcontext

import pytest
import trio

from epaxos.cli.app import run
from tests.search.operations.embedded import host_faults, steps
from tests.search.operations.seeds import run_seeds


async def bare(work, *arguments, **options):
    return await trio.to_thread.run_sync(work, *arguments)


async def bare_lookup(host, port, flags):
    return await bare(socket.getaddrinfo, host, port)


BUGS = {
    "identity-needs-a-thread": ("runtime.threads.in_kept", lambda name, *call: bare(*call), "new thread"),
    "backup-needs-a-thread": ("runtime.threads.in_thread", bare, "new thread"),
    "lookup-needs-a-thread": ("runtime.threads.getaddrinfo", bare_lookup, "new thread"),
    "no-kept-threads": ("runtime.threads.keeping", nullcontext, "new thread|does not serve"),
    "relative-directory": ("storage.location.Location.path", lambda self: self._given, "does not serve"),
    "unwatched-directory": ("storage.directory.DataDirectory.failure", "", "does not name a deleted directory"),
    "restart-allowed": ("cli.health.why_needed", lambda found, names: "", "allows a restart"),
}


@pytest.mark.parametrize(
    "weight",
    [pytest.param(100, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.long)],
    ids=["often", "usual"],
)
@pytest.mark.parametrize("planted", BUGS)
def test_seeds_find_a_planted_bug(planted, weight, monkeypatch):
    name, bug, complaint = BUGS[planted]
    monkeypatch.setattr(f"epaxos.{name}", bug)
    for kind, (usual, step) in steps.STEPS.items():
        if step in vars(host_faults).values():
            monkeypatch.setitem(steps.STEPS, kind, (usual * weight, step))
    found = next(each for each in run_seeds(run, range(1, 301), load="embedded") if each.violation)
    print(f"{planted}: seed {found.seed}, {found.violation}")
    assert re.search(complaint, found.violation)
