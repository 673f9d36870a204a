"""One process of the scheduler under load: `python scheduler_load.py NAME`, beside a `scheduler.py`.

It prints each thing that happens to it, and obeys the lines `stop`, `drain` and `sweep` on stdin.
"""

import importlib
import itertools
import select
import sys
from contextlib import contextmanager
from pathlib import Path
from uuid import UUID

import epaxos

BACKLOG = 5
"""The jobs that each start leaves waiting, so that some are in every snapshot."""


def say(*words):
    print(*words, flush=True)


def work(scheduler, name):
    """Finish the job that a pause has held up, if any, and do another."""
    note = Path(f"../{name}.job")
    if note.exists():
        scheduler.finish(UUID(note.read_text()), name)
        note.unlink()
    if taken := scheduler.take(name, 3600):
        say("took", taken[0])
        note.write_text(str(taken[0]))
        scheduler.finish(taken[0], name)
        note.unlink()
    return taken


@contextmanager
def unless_too_new():
    try:
        yield
    except epaxos.Rejected as error:
        assert error.reason == "too_new", error
        say("too new", error)


def use_what_is_new(module, scheduler):
    """Make each call that the release before cannot run."""
    job_id = scheduler.submit("new", urgent=True) if hasattr(module.Scheduler, "hold") else scheduler.submit("old")
    say("submitted", job_id)
    if hasattr(module.State, "PAUSED"):
        scheduler.hold(job_id, module.State.PAUSED)
    if hasattr(module.Scheduler, "hold"):
        scheduler.hold(job_id, module.State.WAITING)
    say("used")


def main(name):
    module = importlib.import_module("scheduler")
    with epaxos.replicate(module.Scheduler, "../cluster.toml", name, data=f"../{name}", timeout_s=120) as scheduler:
        replica = epaxos.replica_of(scheduler)
        say("started", replica.status()["checkpoints"]["kept"])
        has_begun = False
        for count in itertools.count():
            if select.select([sys.stdin], [], [], 0.02)[0]:
                break
            with unless_too_new():
                if not has_begun:
                    use_what_is_new(module, scheduler)
                    has_begun = True
                    for _ in range(BACKLOG):
                        say("submitted", scheduler.submit("backlog"))
                say("submitted", scheduler.submit("load"))
                work(scheduler, name)
                if count % 10 == 0 and scheduler.locks.acquire("sweeper", name, 1):
                    scheduler.sweep()
        if input() == "stop":
            if not replica.status()["sends_calls_on"]:
                replica.snapshot(fresh=True)
            with unless_too_new():
                say("submitted", scheduler.submit("after the snapshot"))
        else:
            while work(scheduler, name):
                pass
            say("drained")
            input()
            replica.snapshot(fresh=True)
            say("swept", scheduler.sweep(), *replica.status()["checkpoints"]["differs_from"])
            input()


if __name__ == "__main__":
    main(sys.argv[1])
