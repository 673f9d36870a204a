"""A stand-in for a payment provider, which charges once for each key: `uvicorn --port 8000 provider:app`."""

from typing import Annotated

from fastapi import FastAPI, Header

app = FastAPI()
charged: set[str] = set()


@app.post("/charges")
async def charge(idempotency_key: Annotated[str, Header()]) -> dict[str, bool]:
    if idempotency_key not in charged:
        charged.add(idempotency_key)
        print("charged", idempotency_key, flush=True)
    return {"paid": True}
