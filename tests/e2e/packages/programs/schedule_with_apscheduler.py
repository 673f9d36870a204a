"""APScheduler: store a job at one site, and run it at another."""

import sys
from threading import Event
from urllib.parse import urlsplit

from apscheduler.events import EVENT_JOB_REMOVED
from apscheduler.jobstores.redis import RedisJobStore
from apscheduler.schedulers.background import BackgroundScheduler

ran = Event()
removed = Event()
done: list[str] = []


def work(*words: str) -> None:
    """The job."""
    done.extend(words)
    ran.set()


def scheduler(url: str) -> BackgroundScheduler:
    """One that keeps its jobs in the replica."""
    address = urlsplit(url)
    return BackgroundScheduler(jobstores={"default": RedisJobStore(host=address.hostname, port=address.port)})


here, there = map(scheduler, sys.argv[1:])

here.start(paused=True)
here.add_job(work, args=["by", "the", "way"], id="once", misfire_grace_time=None)
here.add_job(work, "interval", days=1, id="daily")
assert {job.id for job in here.get_jobs()} == {"once", "daily"}

# A job starts before the scheduler takes it out of the store, and `shutdown` does not wait for that.
there.add_listener(lambda event: removed.set(), EVENT_JOB_REMOVED)
there.start()
ran.wait()
removed.wait()
assert done == ["by", "the", "way"]
there.shutdown()
assert [job.id for job in here.get_jobs()] == ["daily"]
here.shutdown()
