"""A closed-loop load: every client sends its next command as soon as it has the reply to an earlier one.

It finds the highest throughput of a cluster, and the latency at each number of clients. It does not measure the latency
under a given load: clients that wait do not send, so a stall hides the commands that would have arrived. `schedule`
does. One thread and one epoll serve all connections. The load uses the same CPUs as the replicas, so commands are
encoded beforehand, and `Closed.load_us` is the cost of one.
"""

import socket
import struct
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, Protocol

import hiredis

from epaxos.bench.load.open_loop import Connect
from epaxos.bench.load.resp import pack
from epaxos.bench.load.tally import REASONS_MAX
from epaxos.bench.load.values import random_values
from epaxos.runtime import system

SET: Final = "SET KEY VALUE"
GET: Final = "GET KEY"
HOT_KEY: Final = b"hot:%013d" % 0
"""The key that all clients share. All keys have the same length."""
COMMANDS_AHEAD: Final = 1 << 17
"""The commands that all clients together encode beforehand, each on its own key. A client repeats its share."""
BYTES_AHEAD: Final = 1 << 24
"""The most bytes of values in those commands."""
_RECEIVE_BYTES: Final = 1 << 16
_SEND_TIMEOUT: Final = struct.pack("ll", 10, 0)
"""Ten seconds, as a `timeval`."""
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
    command: str = SET
    """KEY and VALUE stand for those. Commands with semicolons between them count as one."""
    value_bytes: int = 16
    shared_keys: int = 0
    """The number of keys from which all clients draw. With 0 each client has its own."""
    via: str = "socket"
    """Or `client` for the native client, or the method of an embedded replica: `propose`, `propose_many`."""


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
    """The number of acknowledged commands, including the warm-up."""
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

    def on_data(self, data: bytes) -> tuple[int, list[str], bytes]:
        """Return the number of commands that `data` confirms, the errors of others, and the bytes to send back.

        Raises ValueError if `data` is not of this protocol.
        """


def keys(number: int, load: ClosedLoad) -> list[bytes]:
    """Return the keys that client `number` writes in turn, all of one length."""
    rng = Random(f"{load.seed}/{number}")
    count = max(2 * load.window, min(COMMANDS_AHEAD, BYTES_AHEAD // load.value_bytes) // load.clients)
    if load.shared_keys:
        drawn = [b"key:%013d" % at for at in rng.choices(range(load.shared_keys), k=count)]
    else:
        drawn = [b"%08d:%08d" % (number, at) for at in range(count)]
    return [HOT_KEY if rng.random() < load.hot_share else key for key in drawn] if load.hot_share else drawn


class RedisSpeech:
    """Commands in Redis's protocol."""

    def __init__(self, number: int, load: ClosedLoad) -> None:
        commands = [each.split() for each in load.command.split(";")]
        values = random_values(load.value_bytes)

        def encoded(key: bytes) -> bytes:
            given = {"KEY": key, "VALUE": next(values)}
            return b"".join([pack(*(given.get(word, word) for word in words)) for words in commands])

        self._each_bytes = len(encoded(HOT_KEY))
        self._ahead = b"".join(map(encoded, keys(number, load)))
        self._at = 0
        self._reader = hiredis.Reader(notEnoughData=...)
        self._each_replies = len(commands)
        self._replies: list[object] = []
        """The replies so far to a command that has not got all of its replies."""

    def ask(self, count: int) -> bytes:
        """As `Speech.ask`."""
        end = self._at + count * self._each_bytes
        if end > len(self._ahead):
            self._at, end = 0, count * self._each_bytes
        asked = self._ahead[self._at : end]
        self._at = end
        return asked

    def on_data(self, data: bytes) -> tuple[int, list[str], bytes]:
        """As `Speech.on_data`."""
        self._reader.feed(data)
        try:
            self._replies += iter(self._reader.gets, ...)
        except hiredis.ProtocolError as error:
            raise ValueError(str(error)) from None
        lasts = self._replies[self._each_replies - 1 :: self._each_replies]
        del self._replies[: len(lasts) * self._each_replies]
        errors = [f"-{reply}" for reply in lasts if type(reply) is hiredis.ReplyError]
        return len(lasts) - len(errors), errors, b""


class _Client:
    """One connection."""

    def __init__(self, connection: socket.socket, speech: Speech) -> None:
        connection.settimeout(None)  # with Python's time limit every call would take a second system call
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _SEND_TIMEOUT)
        self.socket = connection
        self.speech = speech
        self.sent: deque[tuple[int, int]] = deque()
        """(send time, number) of the commands in flight, the oldest first."""

    def send(self, count: int, before: bytes = b"") -> None:
        """Send the next commands."""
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
    poll = system.epoll()
    try:
        for number in range(load.clients):
            client = _Client(connects[number % len(connects)](), speech(number, load))
            clients[client.socket.fileno()] = client
            poll.register(client.socket.fileno(), system.READABLE)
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


def _counted(poll: Any, clients: dict[int, _Client], load: ClosedLoad) -> Closed:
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
    applied, errors, back = client.speech.on_data(data)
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
