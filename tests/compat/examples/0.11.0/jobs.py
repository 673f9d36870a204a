"""A queue that hands out each job at most once. In three terminals:

python jobs.py CA put wash dry fold      # and again, with other jobs, whenever there is more to do
python jobs.py VA work alice
python jobs.py IR work bob
"""

import json
import sys
from collections.abc import Iterable

import trio

import epaxos

QUEUE = [b"jobs"]
"""Every command touches the whole queue, so all of them execute in one order everywhere."""


class Jobs(epaxos.VersionedMachine):
    """`put JOB`, `take WORKER` (`NUMBER JOB`, or nothing), `done NUMBER`."""

    def __init__(self) -> None:
        self.waiting: list[str] = []
        self.count = 0
        """The number of jobs taken so far. Each gets a number, since two may have one name."""
        self.taken: dict[str, list[str]] = {}
        """Number -> job and worker. The job of a dead worker stays here: it may have begun, so people decide."""

    def apply(self, command: bytes) -> bytes:
        try:
            verb, _, what = command.decode().partition(" ")
        except UnicodeDecodeError:
            raise epaxos.Refused("a command is UTF-8") from None
        if verb not in ("put", "take", "done") or not what:
            raise epaxos.Refused("expected `put JOB`, `take WORKER` or `done NUMBER`")
        if verb == "put":
            self.waiting.append(what)
        elif verb == "take" and self.waiting:
            self.count += 1
            job = self.waiting.pop(0)
            self.taken[str(self.count)] = [job, what]
            return f"{self.count} {job}".encode()
        elif verb == "done":
            self.taken.pop(what, None)
        return b""

    def save(self) -> Iterable[bytes]:
        return [json.dumps([self.waiting, self.count, self.taken], sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.waiting, self.count, self.taken = json.loads(b"".join(chunks))


async def work(replica: epaxos.Replica, worker: str) -> None:
    """Take a job for each one that was put. With `retry_s`, a `take` whose reply is lost takes no second job."""
    async for entry in replica.log(after=""):
        if entry.payload.startswith(b"put "):
            taken = await replica.propose(f"take {worker}".encode(), writes=QUEUE, retry_s=3600)
            number, _, job = taken.decode().partition(" ")
            if job:
                print(worker, "has", job, flush=True)
                await replica.propose(f"done {number}".encode(), writes=QUEUE, retry_s=3600)


async def main(name: str, verb: str, *words: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, Jobs, data=name) as replica:
        if verb == "work":
            await work(replica, *words)
        for job in words:
            await replica.propose(f"put {job}".encode(), writes=QUEUE, retry_s=300)
        waiting, taken = await replica.read(lambda jobs: (len(jobs.waiting), len(jobs.taken)), reads=QUEUE, retry_s=300)
        print(waiting, "wait,", taken, "are being done", flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
