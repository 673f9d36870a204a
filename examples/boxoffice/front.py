"""The workers of a site: `SITE=CA uvicorn --workers 4 front:app`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import projection
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from office import Booking, BoxOffice, Unavailable

import epaxos

SITE = os.environ["SITE"]
CODES = {Unavailable: 409, epaxos.Rejected: 503, TimeoutError: 503, epaxos.Unknown: 504}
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
def hold(seat: str, guest: str) -> Booking:
    return office.hold(seat, guest)


@app.put("/sales/{seat}")
def buy(seat: str, guest: str) -> Booking:
    return office.buy(seat, guest)


@app.get("/guests/{guest}")
def seats(guest: str) -> list[str]:
    return projection.seats_of(office, f"{SITE}.db", guest)
