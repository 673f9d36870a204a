"""A small HTTP server: one request for each connection.

It has a thread of its own, because reading the log and loading a snapshot block the replica's thread, and a liveness
probe that failed meanwhile would restart the replica for ever.
"""

import math
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Final

import h11
import trio

from epaxos.node.monitor.subject import CONNECTIONS_MAX, Subject
from epaxos.node.monitor.web_pages import Page, Pages
from epaxos.node.observe.logger import Log
from epaxos.runtime import threads

REQUEST_BYTES_MAX: Final = 1 << 14
REQUEST_S: Final = 5.0
"""The time that a request gets to arrive, and again that a response gets to leave."""
ACCEPT_EVERY_S: Final = 0.01
READ_EVERY_S: Final = 0.1
"""These two pauses bound the CPU time that a flood of connections, or of single bytes, takes from the replica."""
LOG_EVERY_S: Final = 60.0
"""The shortest interval at which each cause of a refusal is logged."""


@contextmanager
def serving(listeners: Sequence[trio.SocketListener], subject: Subject, log: Log) -> Iterator[None]:
    """Serve in a new thread while the block lasts."""
    stop: Future[partial[None]] = Future()

    async def serve() -> None:
        server = _Server(subject, log)
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(server.accept, listener, nursery)
            stop.set_result(partial(trio.lowlevel.current_trio_token().run_sync_soon, nursery.cancel_scope.cancel))

    def run() -> None:
        try:
            trio.run(serve)
        except BaseException as error:
            if stop.done():
                raise
            stop.set_exception(error)

    thread = threads.start("epaxos-http", run)
    cancel = stop.result()
    try:
        yield
    finally:
        with suppress(trio.RunFinishedError):
            cancel()
        threads.join(thread)


class _Refused(Exception):
    """The arguments are the status code and the cause. A cause never quotes the request, which may hold a secret."""


class _Server:
    def __init__(self, subject: Subject, log: Log) -> None:
        self._pages = Pages(subject)
        self._replica_thread = subject.thread
        self._log = log
        self._open: dict[trio.CancelScope, str] = {}
        """The host of each open connection, oldest first."""
        self._logged_s: dict[str, float] = {}

    async def accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        while True:
            await trio.sleep(ACCEPT_EVERY_S)
            try:
                socket, (host, *_) = await listener.socket.accept()
            except OSError as error:
                self._report("http_refused", f"cannot accept a connection: {error.strerror}")
                continue
            if len(self._open) >= CONNECTIONS_MAX:
                oldest = next(iter(self._open))
                oldest.cancel()
                self._report("http_refused", f"more than {CONNECTIONS_MAX} connections", host=self._open.pop(oldest))
            scope = trio.CancelScope()
            self._open[scope] = host
            nursery.start_soon(self._serve, trio.SocketStream(socket), host, scope)

    async def _serve(self, stream: trio.SocketStream, host: str, scope: trio.CancelScope) -> None:
        with stream.socket, scope, suppress(trio.BrokenResourceError, EOFError):
            response = await self._respond(stream, host)
            with trio.move_on_after(REQUEST_S):
                await stream.send_all(response)
        self._open.pop(scope, None)

    async def _respond(self, stream: trio.SocketStream, host: str) -> bytes:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        try:
            request = await _receive(stream, connection)
        except _Refused as refusal:
            code, cause = refusal.args
            self._report("http_refused", cause, host=host)
            return _encode(connection, Page(code, f"{cause}\n"), has_body=True)
        try:
            page = await self._pages.get(_path(request.target))
        except Exception as error:  # noqa: BLE001 - a fault of one page must not end the liveness probe
            self._report("http_failed", type(error).__name__, error=str(error))
            page = Page(HTTPStatus.INTERNAL_SERVER_ERROR, "the event log has the cause\n")
        return _encode(connection, page, has_body=request.method != b"HEAD")

    def _report(self, event: str, cause: str, **fields: object) -> None:
        now_s = trio.current_time()
        if now_s - self._logged_s.get(cause, -math.inf) >= LOG_EVERY_S:
            self._logged_s[cause] = now_s
            self._replica_thread.run_sync_soon(partial(self._log.event, event, cause, **fields))


async def _receive(stream: trio.SocketStream, connection: h11.Connection) -> h11.Request:
    """Return the head of the request. Raises _Refused, or EOFError if the client leaves without sending anything."""
    try:
        with trio.fail_after(REQUEST_S):
            while True:
                connection.receive_data(await stream.receive_some(REQUEST_BYTES_MAX + 1))
                if (event := connection.next_event()) is not h11.NEED_DATA:
                    break
                await trio.sleep(READ_EVERY_S)
    except trio.TooSlowError:
        raise _Refused(HTTPStatus.REQUEST_TIMEOUT, f"no complete request in {REQUEST_S:g} s") from None
    except h11.RemoteProtocolError as error:
        if error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
            raise _Refused(error.error_status_hint, f"a request of more than {REQUEST_BYTES_MAX} bytes") from None
        raise _Refused(HTTPStatus.BAD_REQUEST, "not a valid request: this port speaks HTTP/1 without TLS") from None
    if not isinstance(event, h11.Request):
        raise EOFError
    if event.method not in (b"GET", b"HEAD", b"OPTIONS"):  # HAProxy checks with OPTIONS by default
        raise _Refused(HTTPStatus.METHOD_NOT_ALLOWED, "this port changes nothing: use GET")
    return event


def _path(target: bytes) -> bytes:
    """Return the path of a request's target. A proxy may send the absolute form, with a scheme and a host."""
    return re.sub(rb"(?i)^https?://[^/?]*", b"", target).partition(b"?")[0] or b"/"


def _encode(connection: h11.Connection, page: Page, *, has_body: bool) -> bytes:
    body = page.text.encode()
    headers = [
        ("Allow", "GET, HEAD, OPTIONS"),
        ("Cache-Control", "no-store"),
        ("Connection", "close"),
        ("Content-Length", str(len(body))),
        ("Content-Type", page.kind),
    ]
    head = connection.send(h11.Response(status_code=page.code, headers=headers, reason=HTTPStatus(page.code).phrase))
    return head + body if has_body else head
