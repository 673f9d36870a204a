"""A replica whose answers to the native client are given by the test."""

from collections.abc import Callable
from contextlib import suppress

import hiredis
import trio
import trio.testing

from epaxos.client import Client
from epaxos.node.config import Address
from tests.conftest import MakeConfig

Answer = Callable[[list[bytes]], bytes | None]
"""What a replica replies to the words of a command; None: it hangs up."""
HANDLE = b"0.1.1"
NOT_KEPT = b"-UNKNOWN applied earlier; its result is not kept: may or may not have been applied\r\n"
OPENED = b"$5\r\n0.1.1\r\n"


class Played:
    """Three replicas that answer what the test says, and what they were asked."""

    def __init__(self, make_config: MakeConfig, nursery: trio.Nursery, answer: Answer) -> None:
        self.config = make_config(3)
        self.answer = answer
        self.asked: list[tuple[str, list[bytes]]] = []
        self.open = 0
        self.streams: list[trio.abc.Stream] = []
        """The replicas' ends of connections."""
        self.takes_s = 0.0
        """How long an answer takes."""
        self._nursery = nursery
        self._names = {replica.client: replica.name for replica in self.config.replicas}

    def client(self, *, retry_ms: int = 30_000, fifo: bool = False) -> Client:
        return Client(self.config, connect=self._connect, retry_ms=retry_ms, fifo=fifo)

    @property
    def calls(self) -> list[tuple[str, list[bytes]]]:
        """The commands that were asked, without those for the session and the probes of whether a replica serves."""
        probes = ([b"SESSION"], [b""], [b"replication"])
        return [(name, words) for name, words in self.asked if words[1:2] not in probes]

    async def _connect(self, address: Address) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        mine, theirs = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._serve, self._names[address], theirs)
        return mine

    async def _serve(self, name: str, stream: trio.abc.Stream) -> None:
        reader = hiredis.Reader(notEnoughData=None)
        self.open += 1
        self.streams.append(stream)
        async with stream:
            while received := await stream.receive_some():
                reader.feed(bytes(received))
                while (words := reader.gets()) is not None:
                    self.asked.append((name, words))
                    reply = self.answer(words)
                    if self.takes_s:
                        await trio.sleep(self.takes_s)
                    if reply is None:
                        self.open -= 1
                        return
                    with suppress(trio.BrokenResourceError):  # a probe that was given up
                        await stream.send_all(reply)
        self.open -= 1


def scripted(*replies: bytes | None) -> Answer:
    """Sessions open and close as they should; calls get these replies, one after the other."""
    left = list(replies)
    return lambda words: (
        {b"OPEN": OPENED, b"CLOSE": b"+OK\r\n"}[words[2]] if words[1:2] == [b"SESSION"] else left.pop(0)
    )


def call(number: int, low_watermark: int, *words: bytes) -> list[bytes]:
    return [b"EPAXOS", b"CALL", HANDLE, b"%d" % number, b"%d" % low_watermark, *words]


CLOSED = b"-REJECTED session_closed: session 0.1.1 is closed: not applied\r\n"
