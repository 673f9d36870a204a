"""The replicas of `epaxos replica`, with real sockets and a real log, in one thread and in virtual time.

The world gives a replica a *step* (read, turn, write) when it has an event or a deadline. Time passes only when nothing
can happen, and the threads of the disk are awaited. So a run does not depend on the speed or the load of the machine.
"""

import heapq
import io
import itertools
import math
import os
import select
import socket
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import trio.testing

from epaxos import topology
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import replica as cli
from epaxos.net.loop import DRIVER
from epaxos.node.config import Config
from epaxos.node.membership.role import Joining
from epaxos.node.observe.logger import Log
from epaxos.runtime.clock import WALL

SECOND_US = 1_000_000
NEAR_US = 100
"""The one-way delay between near replicas."""
SYNC_US = 300
WALL_US = 1_800_000_000 * SECOND_US
HOST = "127.77.0.1"
"""No other test uses this address. Twenty stray calls to a replica's port would add 4 % to the steps of a write."""
HUNG_S = 120


class Clock(trio.abc.Clock):
    """Stands still until the world moves it."""

    now_us = 1_000 * SECOND_US

    def start_clock(self):
        pass

    def current_time(self):
        return self.now_us / 1e6 + 1e-9  # a deadline that was rounded up must count as reached

    def deadline_to_sleep_time(self, deadline):
        return 0 if deadline <= self.current_time() else HUNG_S


class Node:
    """The socket loop and the store of one replica."""

    def __init__(self, loop, turn):
        self.loop, self.turn, self.store = loop, turn, turn.__self__.store
        self.due_us, self.syncs = 0, self.store.counters.syncs

    def has_work(self, now_us):
        return self.due_us <= now_us or self.loop._again or self.loop.woken or self.loop._epoll.poll(0)

    def has_synced(self):
        """Wait for the threads of the store. If they have made progress, take back their signal and return True."""
        store, hung_s = self.store, time.perf_counter() + HUNG_S
        syncer = store._wal._syncer
        while syncer.progress().synced < syncer._released + len(syncer._held) or store._table.durable < store._handed:
            assert time.perf_counter() < hung_s, "the disk hangs"
            time.sleep(0.00005)
        before, self.syncs = self.syncs, store.counters.syncs
        while before < self.syncs:  # each sync adds one to the eventfd, just after it is counted
            assert select.select([store], [], [], HUNG_S)[0], "a sync has given no signal"
            before += os.eventfd_read(store.fileno())
            if before >= self.syncs:
                return True
        return False


class World:
    """The links, the clients and the clock of five far replicas, or of three near ones."""

    def __init__(self, clock: Clock, meter, *, is_far: bool):
        self.clock, self._meter, self._is_far = clock, meter, is_far
        self._matrix = topology.load("gryff5")
        self.sites = ("CA", "VA", "IR", "OR", "JP")[: 5 if is_far else 3]
        self.unanswered = Counter()
        self._peer_ports, self._client_ports = free_ports(len(self.sites)), free_ports(len(self.sites))
        self._nodes, self._clients, self._agenda, self._numbers = {}, [], [], itertools.count()
        self._poll, self._ends = select.epoll(), {}

    async def start(self, nursery, folder: Path):
        """Start the replicas, let them find each other, and connect a client to each."""
        DRIVER.set(self._drive)
        WALL.set(lambda: WALL_US + self.clock.now_us)
        for me in range(len(self.sites)):
            nursery.start_soon(self._serve, me, folder)
            await trio.testing.wait_all_tasks_blocked()
        await self.run_for(6 * SECOND_US, with_io=True)
        for site, port in enumerate(self._client_ports):
            self._clients.append(socket.create_connection((HOST, port)))
            self._watch(self._clients[-1], self._read_replies, site)
        await self.run_for(SECOND_US, with_io=True)

    def write_at(self, at_us, site):
        """Have the client of that site send a `SET` of a new key."""
        key = b"%08d" % next(self._numbers)
        self.unanswered[site] += 1
        self._at(at_us, self._clients[site].sendall, b"*3\r\n$3\r\nSET\r\n$8\r\n%b\r\n$16\r\n%b\r\n" % (key, 2 * key))

    async def run_for(self, span_us, *, with_io=False):
        """Let time pass. `with_io` also serves the sockets that trio watches, as during a handshake."""
        clock, until_us = self.clock, self.clock.now_us + span_us
        while True:
            while self._agenda and self._agenda[0][0] <= clock.now_us:
                _, _, what, args = heapq.heappop(self._agenda)
                what(*args)
            tasks = trio.lowlevel.current_statistics()
            if with_io or tasks.tasks_runnable or tasks.seconds_to_next_deadline <= 0:
                await trio.testing.wait_all_tasks_blocked()
            if self._move():
                continue
            if clock.now_us >= until_us:
                return
            task_us = min(SECOND_US, trio.lowlevel.current_statistics().seconds_to_next_deadline * 1e6)
            due_us = [node.due_us for node in self._nodes.values()] + [each[0] for each in self._agenda[:1]]
            clock.now_us = max(clock.now_us, min(until_us, clock.now_us + math.ceil(task_us), *due_us))

    def _move(self):
        """Give a step to each replica that has work, and take what they have sent. Return False if all was still."""
        nodes = [node for _, node in sorted(self._nodes.items()) if node.has_work(self.clock.now_us)]
        for node in nodes:
            self._meter.begin_step()
            node.loop.wait(-math.inf)
            due_s = node.loop.step(node.turn)
            self._meter.end_step()
            node.due_us = due_s if math.isinf(due_s) else math.ceil(due_s * 1e6 - 0.01)
            if node.has_synced():
                self._at(self.clock.now_us + SYNC_US, os.eventfd_write, node.store.fileno(), 1)
        ready = sorted(self._poll.poll(0))
        for descriptor, _ in ready:
            end, handler, *args = self._ends[descriptor]
            handler(end, *args)
        return bool(nodes or ready)

    async def _serve(self, me, folder):
        name = self.sites[me]
        log, joining = Log(name, self.sites, out=io.StringIO()), Joining()
        await cli.serve(
            mock.Mock(), self._config(me), name, joining,
            data=folder / name, log=log, matrix=None, parent=None, read_again=mock.Mock(),
        )  # fmt: skip

    async def _drive(self, loop, turn):
        self._nodes[turn.__self__.name] = Node(loop, turn)
        await trio.sleep_forever()

    def _config(self, me):
        """Return the file of one replica. It names a relay as the address of each peer."""
        text = 'cluster = "work"\n'
        for at, name in enumerate(self.sites):
            port = self._peer_ports[at]
            if at != me:
                way_us = self._matrix.one_way_us(self.sites[me], name) if self._is_far else NEAR_US
                listener = socket.create_server((HOST, *free_ports(1)))
                self._watch(listener, self._accept, port, way_us)
                port = listener.getsockname()[1]
            text += f'[[replica]]\nname = "{name}"\npeer = "{HOST}:{port}"\n'
            text += f'client = "{HOST}:{self._client_ports[at]}"\n'
        return Config.parse(text)

    def _watch(self, end, *handler):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._ends[end.fileno()] = end, *handler
        self._poll.register(end, select.EPOLLIN)

    def _accept(self, listener, port, way_us):
        caller = listener.accept()[0]
        try:
            called = socket.create_connection((HOST, port))
        except ConnectionRefusedError:  # that replica does not listen yet
            caller.close()
            return
        self._watch(caller, self._relay, called, way_us)
        self._watch(called, self._relay, caller, way_us)

    def _relay(self, end, other, way_us):
        if data := end.recv(1 << 20):
            self._at(self.clock.now_us + way_us, other.sendall, data)
        else:
            self._poll.unregister(end)

    def _read_replies(self, end, site):
        for line in end.recv(1 << 16).splitlines():
            assert line == b"+OK", line
            self.unanswered[site] -= 1

    def _at(self, at_us, what, *args):
        heapq.heappush(self._agenda, (at_us, next(self._numbers), what, args))
