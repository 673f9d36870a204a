"""The workers of `desk.py`: `SITE=CA gunicorn --workers 4 web:app`. `POST /ann` draws a ticket for ann."""

import atexit
import os
from contextlib import ExitStack
from wsgiref.types import StartResponse, WSGIEnvironment

from desk import Desk

import epaxos

stack = ExitStack()
atexit.register(stack.close)
desk = stack.enter_context(epaxos.connect(Desk, "cluster.toml", near=os.environ["SITE"]))


def app(environ: WSGIEnvironment, respond: StartResponse) -> list[bytes]:
    request_id = environ.get("HTTP_IDEMPOTENCY_KEY")
    try:
        status, body = "200 OK", str(desk.draw(environ["PATH_INFO"][1:], request_id))
    except epaxos.Rejected as error:  # it had no effect
        status, body = "503 Service Unavailable", str(error)
    except epaxos.Unknown as error:  # it may have had one
        status, body = "504 Gateway Timeout", str(error)
    respond(status, [])
    return [body.encode()]
