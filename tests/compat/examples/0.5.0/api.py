"""The workers of `desk.py`: `DESK=127.0.0.1:6401 uvicorn --workers 4 api:app`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from desk import Desk
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import epaxos

desk: epaxos.AsyncHandle[Desk]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    global desk
    async with epaxos.connect(Desk, os.environ["DESK"], near=os.environ.get("SITE")) as desk:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/tickets/{request_id}")
async def draw(request_id: str, holder: str) -> int:
    return await desk(Desk.draw, holder, request_id)


@app.exception_handler(epaxos.Rejected)  # the call had no effect
@app.exception_handler(epaxos.Unknown)  # it may have had one
async def failed(request: Request, error: Exception) -> JSONResponse:
    """After either, the browser may send the same request again."""
    return JSONResponse({"detail": str(error)}, 504 if isinstance(error, epaxos.Unknown) else 503)
