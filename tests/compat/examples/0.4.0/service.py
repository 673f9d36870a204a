"""The ledger of `accounts.py` as a FastAPI service: `SITE=CA uvicorn service:app --port 8001`, and so for VA and IR."""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Any

from accounts import Ledger
from fastapi import FastAPI, Query, Request
from fastapi.responses import JSONResponse

import epaxos

logging.basicConfig(level=logging.INFO)
Position = Annotated[int, Query(ge=0)]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    site, log = os.environ["SITE"], logging.getLogger("epaxos")
    try:
        async with epaxos.replicate(Ledger, "cluster.toml", site, data=site, log=log) as app.state.ledger:
            yield
    except epaxos.EpaxosError:
        signal.raise_signal(signal.SIGTERM)  # uvicorn would go on without its replica
        raise


app = FastAPI(lifespan=lifespan)


@app.post("/accounts/{account}")
async def add(account: str, amount: int) -> Any:
    return await app.state.ledger.add(account, amount)


@app.get("/accounts/{account}")
async def balance(account: str) -> Any:
    return await app.state.ledger.balance(account)


@app.get("/log")
async def log(after: Position = 0, checkpoint: Position = 0) -> Any:
    """Return the next successful calls, for `audit.py`: after a cursor of this replica, or after a checkpoint."""
    replica = epaxos.replica_of(app.state.ledger)
    calls: list[epaxos.Call] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            async for entry in replica.log(after) if after else replica.log(checkpoint=checkpoint):
                calls += [call for call in epaxos.calls_of(Ledger, entry) if call.error is None]
                after, checkpoint = entry.cursor, entry.checkpoint
                if len(calls) >= 1000:
                    break
    return {"after": after, "checkpoint": checkpoint, "calls": [{"id": call.id, **call.arguments} for call in calls]}


@app.exception_handler(epaxos.EpaxosError)
async def failed(request: Request, error: epaxos.EpaxosError) -> JSONResponse:
    """503: not applied, so try again. 504: perhaps applied. 410: this replica no longer has those entries."""
    codes = {epaxos.Rejected: 503, epaxos.Unknown: 504, epaxos.LogTruncated: 410}
    return JSONResponse({"detail": str(error)}, codes.get(type(error), 500))
