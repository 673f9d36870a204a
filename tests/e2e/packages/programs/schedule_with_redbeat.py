"""celery-redbeat: schedule a task at one site, and let celery's beat at another send it."""

import os
import subprocess
import sys
from datetime import timedelta

from celery import Celery
from celery.schedules import schedule
from redbeat import RedBeatSchedulerEntry

URL = os.environ.get("REDIS_URL") or sys.argv[1]
app = Celery("schedule_with_redbeat", broker=URL, backend=URL)
app.conf.update(
    redbeat_redis_url=URL, redbeat_redis_options={}, broker_transport_options={"global_keyprefix": "redbeat:"}
)


@app.task
def report(year: int) -> str:
    """A task."""
    return f"report of {year}"


if __name__ == "__main__":
    often = schedule(timedelta(seconds=1), app=app)
    entry = RedBeatSchedulerEntry("report", report.name, often, args=[2020], options={"task_id": "2020"}, app=app)
    entry.save()
    words = ("-m", "celery", "--app", "schedule_with_redbeat", "worker", "--pool", "solo")
    beat = ("--beat", "--scheduler", "redbeat.RedBeatScheduler")
    worker = subprocess.Popen([sys.executable, *words, *beat], env={**os.environ, "REDIS_URL": sys.argv[2]})
    assert app.AsyncResult("2020").get() == "report of 2020"
    worker.terminate()
    assert worker.wait() == 0
