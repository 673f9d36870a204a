"""Sends the event log to Python's `logging`. A thread calls the handlers, so a slow handler delays no command."""

import io
import logging
import queue
from collections.abc import Sequence
from typing import Final

from epaxos.node.observe.levels import level_of
from epaxos.node.observe.logger import Log, event_text
from epaxos.node.observe.outlet import GRACE_S
from epaxos.runtime import threads

RECORDS_MAX: Final = 4096
"""The most records that wait for the handlers. Further ones are dropped and counted."""


class LoggingLog(Log):
    """Gives events to a logger. Each record has the attributes `replica`, `event` and `fields`."""

    def __init__(self, name: str, names: Sequence[str], logger: logging.Logger) -> None:
        super().__init__(name, names, out=io.StringIO())
        self._name = name
        self._logger = logger
        self._dropped = 0
        self._records: queue.SimpleQueue[logging.LogRecord | None] = queue.SimpleQueue()
        self._thread = threads.start("epaxos-logging", self._run)

    @property
    def dropped(self) -> int:
        return self._dropped

    def close(self) -> None:
        self._records.put(None)
        threads.join(self._thread, GRACE_S)

    def event(self, event: str, text: str = "", **fields: object) -> None:
        logger, level = self._logger, level_of(event)
        if self._records.qsize() >= RECORDS_MAX:
            self._dropped += 1
        elif logger.isEnabledFor(level):
            extra = {"replica": self._name, "event": event, "fields": fields}
            line = event_text(self._name, event, text, fields)
            self._records.put(logger.makeRecord(logger.name, level, __file__, 0, line, (), None, extra=extra))

    def _run(self) -> None:
        while record := self._records.get():
            self._logger.handle(record)
