"""A closed-loop load: every client sends its next command as soon as it has the reply to an earlier one.

It finds the highest throughput of a cluster, and the latency at each number of clients. It does not measure the latency
under a given load: clients that wait do not send, so a stall hides the commands that would have arrived. `schedule`
does. One thread and one epoll serve all connections. The load uses the same CPUs as the replicas, so commands are
encoded beforehand, and `Closed.load_us` is the cost of one.
"""

from __future__ import annotations

import select
import socket
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final, Protocol

from epaxos.bench.load.open_loop import Connect
from epaxos.bench.load.resp import pack
from epaxos.bench.load.tally import REASONS_MAX

VALUE: Final = b"v" * 16
HOT_KEY: Final = b"hot:%013d" % 0
"""The key that all clients share. All keys have the same length."""
COMMANDS_AHEAD: Final = 1 << 17
"""The commands that all clients together encode beforehand, each on its own key. A client repeats its share."""
_RECEIVE_BYTES: Final = 1 << 14
_LINE_MAX_BYTES: Final = 4096
"""The longest reply to a SET, with room for an error."""
_POLL_S: Final = 0.05


@dataclass(frozen=True, kw_only=True)
class ClosedLoad:
    """How to load."""

    clients: int
    """The number of connections. They are spread evenly over the replicas."""
    seconds: float
    """Counted."""
    warmup_s: float
    """The time under load before the counted time."""
    window: int = 1
    """The number of commands that each client has in flight."""
    hot_share: float = 0.0
    """The share of the commands on the key that all clients share."""
    seed: int = 1


@dataclass(kw_only=True)
class Closed:
    """The outcome of a load in the counted time."""

    seconds: float
    """The length of the counted time."""
    took_us: array[int] = field(default_factory=lambda: array("q"))
    """The latencies, in the order of the replies."""
    errors: Counter[str] = field(default_factory=Counter)
    """Error text -> number of replies."""
    all_answered: int = 0
    """The number of answered commands, including the warm-up."""
    load_us: float | None = None
    """The CPU time that the load itself spends on a command."""

    @property
    def per_s(self) -> float:
        """Commands answered a second."""
        return len(self.took_us) / self.seconds


class Speech(Protocol):
    """The protocol between one client and its server."""

    def ask(self, count: int) -> bytes:
        """Return the next `count` commands."""

    def hear(self, data: bytes) -> tuple[int, list[str], bytes]:
        """Return the number of commands that `data` confirms, the errors of others, and the bytes to send back.

        Raises ValueError if `data` is not of this protocol.
        """


def keys(number: int, load: ClosedLoad) -> list[bytes]:
    """Return the keys that client `number` writes in turn, all of one length."""
    rng = Random(f"{load.seed}/{number}")
    count = max(2 * load.window, COMMANDS_AHEAD // load.clients)
    return [
        HOT_KEY if load.hot_share and rng.random() < load.hot_share else b"%08d:%08d" % (number, at)
        for at in range(count)
    ]


class RedisSpeech:
    """SET commands in Redis's protocol."""

    def __init__(self, number: int, load: ClosedLoad) -> None:
        words = [pack(b"SET", key, VALUE) for key in keys(number, load)]
        self._each_bytes = len(words[0])
        self._ahead = b"".join(words)
        self._at = 0
        self._line = b""
        """The beginning of an incomplete reply."""

    def ask(self, count: int) -> bytes:
        """As `Speech.ask`."""
        end = self._at + count * self._each_bytes
        if end > len(self._ahead):
            self._at, end = 0, count * self._each_bytes
        asked = self._ahead[self._at : end]
        self._at = end
        return asked

    def hear(self, data: bytes) -> tuple[int, list[str], bytes]:
        """As `Speech.hear`."""
        data = self._line + data
        applied = data.count(b"+OK\r\n")
        if 5 * applied == len(data):
            self._line = b""
            return applied, [], b""
        *lines, self._line = data.split(b"\r\n")
        if len(self._line) > _LINE_MAX_BYTES:
            raise ValueError("the reply is too long")
        errors = [line.decode(errors="replace") for line in lines if line != b"+OK"]
        return len(lines) - len(errors), errors, b""


class _Client:
    """One connection."""

    def __init__(self, connection: socket.socket, speech: Speech) -> None:
        connection.setblocking(False)  # with a time limit every call would take a second system call
        self.socket = connection
        self.speech = speech
        self.sent: deque[tuple[int, int]] = deque()
        """(send time, number) of the commands in flight, the oldest first."""

    def send(self, count: int, before: bytes = b"") -> None:
        """Send the next commands. The server has answered the same number, so the socket's buffer has room."""
        self.sent.append((time.perf_counter_ns(), count))
        self.socket.sendall(before + self.speech.ask(count))

    def answered(self, count: int, now_ns: int) -> list[int]:
        """Return the latencies of the `count` oldest commands in flight. Raises ValueError if there are fewer."""
        took_us: list[int] = []
        while len(took_us) < count:
            if not self.sent:
                raise ValueError("more replies than commands")
            sent_ns, there = self.sent.popleft()
            missing = count - len(took_us)
            if there > missing:
                self.sent.appendleft((sent_ns, there - missing))
            took_us += [(now_ns - sent_ns) // 1000] * min(there, missing)
        return took_us


def run(
    connects: Sequence[Connect], load: ClosedLoad, speech: Callable[[int, ClosedLoad], Speech] = RedisSpeech
) -> Closed:
    """Run a load and return its outcome. This blocks its thread. Raises OSError if a connection cannot be opened."""
    clients: dict[int, _Client] = {}
    poll = select.epoll()
    try:
        for number in range(load.clients):
            client = _Client(connects[number % len(connects)](), speech(number, load))
            clients[client.socket.fileno()] = client
            poll.register(client.socket.fileno(), select.EPOLLIN)
        began_s = time.thread_time()
        for client in clients.values():
            client.send(load.window)
        result = _counted(poll, clients, load)
        if result.all_answered:
            result.load_us = 1e6 * (time.thread_time() - began_s) / result.all_answered
        return result
    finally:
        poll.close()
        for client in clients.values():
            client.socket.close()


def _counted(poll: select.epoll, clients: dict[int, _Client], load: ClosedLoad) -> Closed:
    first_ns = time.perf_counter_ns() + round(load.warmup_s * 1e9)
    last_ns = now_ns = first_ns + round(load.seconds * 1e9)
    result = Closed(seconds=load.seconds)
    while clients and (now_ns := time.perf_counter_ns()) < last_ns:
        for fd, _ in poll.poll(_POLL_S):
            try:
                _receive(clients[fd], result, first_ns)
            except (OSError, ValueError) as error:
                _count(result.errors, f"connection lost: {error}")
                poll.unregister(fd)
                clients.pop(fd).socket.close()
    result.seconds = max(1e-9, (now_ns - first_ns) / 1e9)
    return result


def _receive(client: _Client, result: Closed, first_ns: int) -> None:
    """Count the replies that arrived, and send one command for each. Raises OSError or ValueError if the connection
    ends."""
    data = client.socket.recv(_RECEIVE_BYTES)
    if not data:
        raise ValueError("closed by the server")
    applied, errors, back = client.speech.hear(data)
    now_ns = time.perf_counter_ns()
    for text in errors:
        _count(result.errors, text)
    settled = applied + len(errors)
    took_us = client.answered(settled, now_ns)
    result.all_answered += applied
    if now_ns >= first_ns:
        result.took_us.extend(took_us[:applied])
    if settled:
        client.send(settled, back)
    elif back:
        client.socket.sendall(back)


def _count(errors: Counter[str], text: str) -> None:
    known = text in errors or len(errors) < REASONS_MAX
    errors[text if known else "(other texts)"] += 1
