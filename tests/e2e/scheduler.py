"""A job scheduler without a single point of failure: `python scheduler.py CA`, and so for VA and IR.

Each process submits a job, and works on the jobs of all. One of them, which a lock elects, sweeps up.
"""

import enum
import sys
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from uuid import UUID

import epaxos


class State(enum.Enum):
    WAITING = enum.auto()
    RUNNING = enum.auto()
    DONE = enum.auto()


@dataclass
class Job:
    command: str
    due: datetime  # when it may start; while it runs, when its worker counts as dead
    state: State = State.WAITING
    worker: str = ""


class Scheduler(epaxos.Replicated):
    def __init__(self) -> None:
        self.jobs: dict[UUID, Job] = {}
        self.locks = epaxos.ReplicatedLock()
        self.finished = epaxos.ReplicatedCounter()

    @epaxos.writes
    def submit(self, command: str, delay_s: float = 0) -> UUID:
        job_id = epaxos.uuid()
        self.jobs[job_id] = Job(command, epaxos.now() + timedelta(seconds=delay_s))
        return job_id

    @epaxos.writes
    def take(self, worker: str, lease_s: float) -> tuple[UUID, str] | None:
        """Hand out the oldest job that is due, or whose worker has not finished it in time."""
        for job_id, job in self.jobs.items():
            if job.state in (State.WAITING, State.RUNNING) and job.due <= epaxos.now():
                job.state, job.worker, job.due = State.RUNNING, worker, epaxos.now() + timedelta(seconds=lease_s)
                return job_id, job.command
        return None

    @epaxos.writes("job_id")
    def finish(self, job_id: UUID, worker: str) -> None:
        job = self.jobs.get(job_id)
        if job is None or job.worker != worker:
            raise PermissionError(f"{worker} has lost job {job_id} to another worker")
        job.state = State.DONE

    @epaxos.writes
    def sweep(self) -> int:
        """Delete the jobs that are done, and return how many there have ever been."""
        done = [job_id for job_id, job in self.jobs.items() if job.state is State.DONE]
        for job_id in done:
            del self.jobs[job_id]
        return self.finished.add(len(done))

    @epaxos.reads
    def count(self, state: State) -> int:
        return sum(job.state is state for job in self.jobs.values())


def main(name: str) -> None:
    with epaxos.replicate(Scheduler, "cluster.toml", name, data=name) as scheduler:
        scheduler.submit(f"greet {name}", delay_s=0.5)
        reported = 0
        while True:
            while taken := scheduler.take(name, lease_s=30):
                print("running", taken[1], flush=True)
                scheduler.finish(taken[0], name)
            if scheduler.locks.acquire("sweeper", name, ttl_s=5) and (finished := scheduler.sweep()) > reported:
                print("finished", reported := finished, flush=True)
            time.sleep(0.5)


if __name__ == "__main__":
    main(sys.argv[1])
