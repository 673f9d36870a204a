"""The workers of a site: `SITE=CA uvicorn --workers 4 front:app`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import projection
from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse
from office import BoxOffice, Order, Unavailable

import epaxos

SITE = os.environ["SITE"]
CODES = {Unavailable: 409, epaxos.Refused: 422, epaxos.Rejected: 503, TimeoutError: 503, epaxos.Unknown: 504}
Key = Annotated[str | None, Header(alias="Idempotency-Key")]
office: BoxOffice


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    global office
    with epaxos.connect(BoxOffice, "cluster.toml", near=SITE) as office:
        yield


async def failed(request: Request, error: Exception) -> JSONResponse:
    """After 503 or 504, a client sends the same request again."""
    return JSONResponse({"detail": str(error)}, next(code for kind, code in CODES.items() if isinstance(error, kind)))


app = FastAPI(lifespan=lifespan, exception_handlers=dict.fromkeys(CODES, failed))


@app.put("/holds/{seat}")
def hold(seat: str, guest: str, key: Key = None) -> Order:
    return office.hold(seat, guest, key)


@app.put("/sales/{seat}")
def buy(seat: str, guest: str, key: Key = None) -> Order:
    return office.buy(seat, guest, key)


@app.get("/guests/{guest}")
def orders(guest: str) -> list[Order]:
    return projection.orders_of(office, f"{SITE}.db", guest)
