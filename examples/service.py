"""An event-sourced ledger as a web service: `SITE=CA uvicorn service:app --port 8001`, and so for VA and IR."""

import asyncio
import json
import logging
import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse

import epaxos

logging.basicConfig(level=logging.INFO)
log = logging.getLogger("service")

Event = dict[str, Any]
REMEMBERED = 1_000  # a request may be repeated until its account has had this many further payments
SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;  -- what a power cut takes is read again
CREATE TABLE IF NOT EXISTS payments (account, version, amount, PRIMARY KEY (account, version));
CREATE TABLE IF NOT EXISTS saved AS SELECT '' AS position;
"""


class StaleVersion(epaxos.Refused):
    """The account has changed since the client has read it."""


def booked(amount: int, version: int) -> int:
    """Return what a payment adds to its account, under this version of the ledger."""
    return amount


class Ledger(epaxos.VersionedMachine):
    """Decides on each payment. Its result is the event. The key of every command is its account."""

    machine_version = 1

    def __init__(self) -> None:
        self.recent: dict[str, list[Event]] = {}
        self.unsent: dict[str, list[Event]] = {}

    def last(self, account: str) -> Event:
        return self.recent[account][-1] if account in self.recent else {"version": 0, "balance": 0}

    def apply(self, command: bytes) -> bytes:
        try:
            words = json.loads(command)
        except ValueError, RecursionError:
            words = None
        match words:
            case ["pay", str(account), int(amount), str(request), int() | None as expected, str(site)]:
                return json.dumps(self.pay(account, amount, request, expected, site), sort_keys=True).encode()
            case ["sent", str(account), int(version)]:
                if left := [each for each in self.unsent.pop(account, []) if each["version"] != version]:
                    self.unsent[account] = left
                return b""
        raise epaxos.Refused("expected `pay` or `sent`")

    def pay(self, account: str, amount: int, request: str, expected: int | None, site: str) -> Event:
        recent, last = self.recent.get(account, []), self.last(account)
        for event in recent:
            if event["request"] == request:
                return event  # a repeat gets the first result, and changes nothing
        if expected not in (None, last["version"]):
            raise StaleVersion(f"the account is at version {last['version']}")
        amount = booked(amount, self.version_in_force)
        if abs(amount) > 10**9 or last["balance"] + amount < 0:
            raise epaxos.Refused("the account would be overdrawn, or the amount is too large")
        event = {"account": account, "version": last["version"] + 1, "request": request, "site": site}
        event |= {"amount": amount, "balance": last["balance"] + amount}
        self.recent[account] = [*recent[-REMEMBERED:], event]
        self.unsent.setdefault(account, []).append(event)
        return event

    def save(self) -> Iterable[bytes]:
        return [json.dumps([self.recent, self.unsent], sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.recent, self.unsent = json.loads(b"".join(chunks))


async def pay(replica: epaxos.Replica, account: str, amount: int, request: str, expected: int | None = None) -> Event:
    command = json.dumps(["pay", account, amount, request, expected, replica.name]).encode()
    event: Event = json.loads(await replica.propose(command, writes=[account.encode()], retry_s=30))
    return event


class Projection:
    """A copy of the events in SQLite."""

    def __init__(self, replica: epaxos.Replica[Ledger], db: sqlite3.Connection) -> None:
        db.executescript(SCHEMA)
        self._replica = replica
        self._db = db
        self._grown = asyncio.Condition()

    async def run(self) -> None:
        """Store each event of the log, together with the position after it."""
        db = self._db
        [(saved,)] = db.execute("SELECT position FROM saved")
        entries = self._replica.log(after=saved)
        while True:
            try:
                entry = await entries.poll(timeout_s=1)
            except epaxos.LogTruncated as error:
                if not error.first:  # the cluster was restored, and may lack the last events: begin again
                    db.execute("DELETE FROM payments")
                elif not error.only_repeats:
                    log.error("the statements have stopped, and this site needs a new disk: %s", error)
                    return
                entry, entries = None, self._replica.log(after=error.first)
            with db:
                if entry is not None and entry.result:
                    event = json.loads(entry.result)
                    db.execute("INSERT OR IGNORE INTO payments VALUES (:account, :version, :amount)", event)
                db.execute("UPDATE saved SET position = ?", (entries.position,))
            async with self._grown:
                self._grown.notify_all()

    async def statement(self, account: str) -> list[int]:
        """Return the amounts of all payments that any site has acknowledged. Raises TimeoutError."""
        last = await self._replica.read(lambda ledger: ledger.last(account), reads=[account.encode()], retry_s=30)
        query = "SELECT amount FROM payments WHERE account = ? AND version <= ? ORDER BY version"
        async with asyncio.timeout(5), self._grown:
            while len(rows := self._db.execute(query, (account, last["version"])).fetchall()) < last["version"]:
                await self._grown.wait()
        return [amount for (amount,) in rows]


async def send_receipts(replica: epaxos.Replica[Ledger], send: Callable[[Event], Awaitable[None]]) -> None:
    """Send the receipt of each payment that this site has taken, at least once."""

    def due(ledger: Ledger) -> list[Event]:
        return [each for events in ledger.unsent.values() for each in events if each["site"] == replica.name]

    while True:
        with suppress(epaxos.Rejected, epaxos.Unknown, OSError):  # the receipt stays due
            for event in await replica.read(due, stale=True):
                await send(event)
                command = json.dumps(["sent", event["account"], event["version"]]).encode()
                await replica.propose(command, writes=[event["account"].encode()], retry_s=3600)
        await asyncio.sleep(0.1)


async def mail(event: Event) -> None:
    log.info("receipt %(version)s of %(account)s: %(amount)s", event)


async def run_replica() -> None:
    site, config = os.environ["SITE"], epaxos.Config.load("cluster.toml", ['limits.log_bytes="all"'])
    with closing(sqlite3.connect(f"{site}.db")) as db:
        opening = epaxos.open_replica(config, site, Ledger, data=site, admin=True, log=log)
        async with opening as replica, asyncio.TaskGroup() as tasks:
            app.state.replica, app.state.projection = replica, Projection(replica, db)
            tasks.create_task(app.state.projection.run())
            await send_receipts(replica, mail)


def end_on_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        log.error("the replica or its projection has failed", exc_info=task.exception())
        os._exit(1)  # uvicorn would go on without them


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.replica = None
    running = asyncio.create_task(run_replica())  # on an empty disk, the replica opens only once it is promoted
    running.add_done_callback(end_on_failure)
    yield
    running.cancel()
    await asyncio.wait([running])


async def require_replica() -> None:
    if app.state.replica is None:
        raise HTTPException(503, "this site is starting")


app = FastAPI(lifespan=lifespan, dependencies=[Depends(require_replica)])


@app.post("/accounts/{account}")
async def post_payment(
    account: str, amount: int, request: Annotated[str, Query(max_length=64)], expected: int | None = None
) -> Event:
    return await pay(app.state.replica, account, amount, request, expected)


@app.get("/accounts/{account}")
async def get_last_event(account: str) -> Event:
    replica: epaxos.Replica[Ledger] = app.state.replica
    return await replica.read(lambda ledger: ledger.last(account), reads=[account.encode()], retry_s=30)


@app.get("/accounts/{account}/statement")
async def get_statement(account: str) -> list[int]:
    projection: Projection = app.state.projection
    try:
        return await projection.statement(account)
    except TimeoutError:
        raise HTTPException(503, "the statements lag") from None


@app.exception_handler(epaxos.EpaxosError)
async def failed(request: Request, error: epaxos.EpaxosError) -> JSONResponse:
    """412: read again. 409: refused by the ledger. 503 and 504: send the same request again."""
    codes = {StaleVersion: 412, epaxos.Refused: 409, epaxos.Rejected: 503, epaxos.Unknown: 504}
    code = next((code for kind, code in codes.items() if isinstance(error, kind)), 500)
    return JSONResponse({"detail": str(error)}, code)
