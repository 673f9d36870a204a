"""The pages of the HTTP port. The port's thread asks the replica's thread for their contents."""

import json
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import outcome
import trio

from epaxos.errors import Rejected
from epaxos.node.monitor.public import public_status
from epaxos.node.monitor.subject import Reporter, Subject
from epaxos.node.observe import exposition
from epaxos.node.observe.metrics import readiness_family
from epaxos.runtime.long_calls import IN_A_CALL, long_call

ANSWER_S: Final = 2.0
"""A replica counts as not ready if its thread does not answer within this time."""
ASK_EVERY_S: Final = 0.05
"""Requests within this time share one answer, which bounds the work of the replica's thread."""


class Page(NamedTuple):
    """A response."""

    code: int
    text: str
    kind: str = "text/plain; charset=utf-8"


class _Absent(Exception):
    """The replica gives no answer. The message is the reason."""


class _Question[T]:
    """Makes one kind of call in the replica's thread. At most one call is pending, however long that thread is busy."""

    def __init__(self, subject: Subject, call: Callable[[Reporter], T]) -> None:
        self._subject = subject
        self._call = call
        self._thread = trio.lowlevel.current_trio_token()
        self._next_s = trio.current_time()
        self._pending: trio.Event | None = None
        self._answer: outcome.Maybe[T]

    async def ask(self) -> T:
        """Return the result of the call. Raises _Absent, and what the call raises."""
        if call := long_call(self._subject.thread_id):
            raise _Absent(f"{IN_A_CALL}{call}")
        if self._subject.replica is None:
            raise _Absent(self._subject.why_absent)
        await trio.sleep_until(self._next_s)
        if self._pending is None:
            self._pending, self._next_s = trio.Event(), trio.current_time() + ASK_EVERY_S
            self._subject.thread.run_sync_soon(self._in_replica, self._pending)
        with trio.move_on_after(ANSWER_S):
            await self._pending.wait()
            if isinstance(self._answer, outcome.Error):
                raise self._answer.error
            return self._answer.value
        raise _Absent(f"it has been busy for {ANSWER_S:g} s, with one command or with loading a snapshot")

    def _in_replica(self, answered: trio.Event) -> None:
        replica = self._subject.replica
        answer = outcome.capture(self._call, replica) if replica else outcome.Error(_Absent(self._subject.why_absent))
        with suppress(trio.RunFinishedError):
            self._thread.run_sync_soon(self._take, answer, answered)

    def _take(self, answer: outcome.Maybe[T], answered: trio.Event) -> None:
        self._answer, self._pending = answer, None
        answered.set()


def _status_text(replica: Reporter) -> str:
    return json.dumps(public_status(replica.status()), sort_keys=True)


class Pages:
    """Builds the pages. Create and use it in the port's thread."""

    def __init__(self, subject: Subject) -> None:
        self._name = subject.name
        self._status = _Question(subject, _status_text)
        self._metrics = _Question(subject, lambda replica: replica._prometheus_of(public_status(replica.status())))

    async def get(self, path: bytes) -> Page:
        """Return the page at `path`."""
        match path:
            case b"/livez":
                return Page(HTTPStatus.OK, "ok\n")
            case b"/readyz":
                status = await self._ask_status()
                if status["ready"]:
                    return Page(HTTPStatus.OK, "ok\n")
                return Page(HTTPStatus.SERVICE_UNAVAILABLE, f"{status['not_ready_reason']}\n")
            case b"/status":
                return Page(HTTPStatus.OK, json.dumps(await self._ask_status()) + "\n", "application/json")
            case b"/metrics":
                return Page(HTTPStatus.OK, await self._ask_metrics(), "text/plain; version=0.0.4; charset=utf-8")
        return Page(HTTPStatus.NOT_FOUND, "the pages are /livez, /readyz, /status and /metrics\n")

    async def _ask_status(self) -> Any:
        try:
            return json.loads(await self._status.ask())
        except (_Absent, Rejected) as error:
            return {"name": self._name, "ready": False, "not_ready_reason": str(error)}

    async def _ask_metrics(self) -> str:
        try:
            return await self._metrics.ask()
        except _Absent, Rejected:
            return exposition.text([readiness_family(False)])
