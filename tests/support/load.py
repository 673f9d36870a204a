"""A server for the load generators, in their own thread and in virtual time."""

import select
import socket
from heapq import heappop, heappush

import hiredis

BEGINS_S = 6.0
"""When the first command may leave."""


class Server:
    """Answers each command when `answer` says, in a time of its own; keeps what it was sent. It is the wire as well."""

    def __init__(self, answer) -> None:
        self.answer = answer
        self.seen: list[tuple[float, list[bytes]]] = []
        self.connections = 0
        self.now_s = BEGINS_S - 1.0
        self.mine: set[socket.socket] = set()
        self.theirs: dict[socket.socket, hiredis.Reader] = {}
        self.replies: list[tuple[float, int, socket.socket, bytes | None]] = []

    def connect(self) -> socket.socket:
        mine, theirs = socket.socketpair()
        theirs.setblocking(False)
        self.connections += 1
        self.theirs[theirs] = hiredis.Reader()
        return mine

    def now(self) -> float:
        return self.now_s

    def add(self, each: socket.socket) -> None:
        self.mine.add(each)

    def drop(self, each: socket.socket) -> None:
        self.mine.remove(each)

    def wait(self, until_s: float) -> list[socket.socket]:
        for theirs in select.select(list(self.theirs), (), (), 0)[0]:
            self.take(theirs)
        next_s = self.replies[0][0] if self.replies else until_s
        self.now_s = max(self.now_s, min(until_s, next_s))
        while self.replies and self.replies[0][0] <= self.now_s:
            _, _, theirs, reply = heappop(self.replies)
            if reply is None and theirs in self.theirs:
                self.hang_up(theirs)
            elif theirs in self.theirs:
                theirs.send(reply)
        return select.select(list(self.mine), (), (), 0)[0]

    def take(self, theirs: socket.socket) -> None:
        data = theirs.recv(1 << 16)
        if not data:
            self.hang_up(theirs)
            return
        reader = self.theirs[theirs]
        reader.feed(data)
        while (command := reader.gets()) is not False:
            self.seen.append((self.now_s, command))
            at_s, reply = self.answer(self.now_s)
            heappush(self.replies, (at_s, len(self.seen), theirs, reply))

    def close(self) -> None:
        for theirs in list(self.theirs):
            self.hang_up(theirs)

    def hang_up(self, theirs: socket.socket) -> None:
        del self.theirs[theirs]
        theirs.close()
