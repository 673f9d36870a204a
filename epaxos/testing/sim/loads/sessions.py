"""Clients with sessions. They send a command again, to any replica that is up, until they know its outcome.

They do what a client must never do without a session: they send several copies at once, retry after an unknown outcome,
and close a session while copies are in flight. Each command is one call of the history, from the first copy to the
first result. Any further result must be the same.
"""

from collections.abc import Callable
from typing import Final

from epaxos.command import writing
from epaxos.engine.sessions.stamps import Ended, Numbers, SessionId, Stamp, pack_end, pack_open, stamped
from epaxos.engine.submission import Submit
from epaxos.errors import Rejected, Unknown
from epaxos.packing import pack_commands
from epaxos.testing.checkers.record import Call, Incarnation, Outcome, Violation
from epaxos.testing.sim.loads.merging import Member, Merger
from epaxos.testing.sim.loads.workload import Clients
from epaxos.testing.sim.random_streams import between, chance, pick
from epaxos.testing.sim.simulated_node import Node

_RETRY_US: Final = 150_000
"""The longest time before a client tries again."""
_HEDGES: Final = 0.3
_GIVES_UP: Final = 0.1
_CLOSES: Final = 0.15


class Copy:
    """The waiter of one copy of one command."""

    def __init__(self, order: Order | _Opening | _Closing, incarnation: Incarnation) -> None:
        self._order = order
        self.incarnation = incarnation
        self._over = False

    @property
    def calls(self) -> list[Call]:
        """The call of the history that this is a copy of, if any."""
        return [self._order.call] if isinstance(self._order, Order) else []

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `Waiter.reply`."""
        if not self._over:
            self._over = True
            self._order.replied(data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `Waiter.fail`."""
        if not self._over:
            self._over = True
            if isinstance(self._order, Order) and isinstance(error, Rejected) and error.reason == "out_of_order":
                self._order.check_refusal(self.incarnation)
            self._order.failed(error)

    def lose(self) -> None:
        """Report an unknown outcome: the replica died."""
        self.fail(0, 1, Unknown("the replica died"))


class Order:
    """One command of a session, through all its copies."""

    def __init__(self, client: SessionClient, session: SessionId, stamp: Stamp, call: Call) -> None:
        self._client = client
        self.session = session
        self._stamp = stamp
        self.call = call
        # As in the gateway. Without clocks no key ends, and the commands stay as they are.
        command = writing(call.form.command) if client.clients.world.tells_clocks else call.form.command
        self._run = pack_commands(client.clients.secret, [stamped(command, stamp)])
        self._doubtful = False
        """True if some copy may have been applied, or may still be."""
        self._copies = 0

    def send(self) -> None:
        """Send a copy to a replica that is up."""
        if self.call.outcome is not Outcome.OPEN:
            return
        node = self._client.any_node()
        if node is None:
            self._client.later(self.send)
            return
        self._copies += 1
        self._client.submit(node, Copy(self, node.incarnation), self._run)
        if chance(self._client.rng, _HEDGES):
            self._client.later(self.send)

    def repeat(self) -> None:
        """Send one more copy, even after the result, as a client would that has lost the reply."""
        if self.call.outcome is not Outcome.DONE:
            self.send()
        elif node := self._client.any_node():
            self._copies += 1
            self._client.submit(node, Copy(self, node.incarnation), self._run)

    def replied(self, data: bytes) -> None:
        """Take the result of a copy, which is the result of all of them."""
        call = self.call
        if call.outcome is Outcome.DONE:
            if call.reply != data:
                raise Violation("at_most_once", f"{call} was answered {call.reply!r}, and another copy {data!r}")
        elif call.outcome is Outcome.OPEN:
            self._settle(Outcome.DONE, data)

    def check_refusal(self, incarnation: Incarnation) -> None:
        """Check that a replica that refuses a copy as out of order has not executed the command. Raises Violation.

        The newest batch is left out: a later copy in it may have taken effect.
        """
        log = self._client.clients.world.record.logs[incarnation]
        if any(self.call.form.command in applied.commands for applied in log[:-1]):
            raise Violation(
                "at_most_once", f"{self.call} has run in {incarnation}, which refuses a copy as out of order"
            )

    def failed(self, error: Rejected | Unknown) -> None:
        """Take a copy's outcome without a result. Others may be in flight, or may have been applied."""
        self._copies -= 1
        closed = isinstance(error, Rejected) and error.reason == "session_closed"
        self._doubtful = self._doubtful or isinstance(error, Unknown)
        if self.call.outcome is not Outcome.OPEN or (self._copies and not closed):
            return
        if closed:
            self._client.closed(self.session)
        if closed or (self._doubtful and chance(self._client.rng, _GIVES_UP)):
            certain = not self._doubtful and not self._copies
            if not closed:
                self._client.gave_up(self.session)
            self._settle(Outcome.REJECTED if certain else Outcome.UNKNOWN, None)
        else:
            self._client.later(self.send)

    def _settle(self, outcome: Outcome, reply: bytes | None) -> None:
        self._client.settled(self, self._stamp.number)
        self._client.clients.close(self.call, outcome, reply)


class SessionClient:
    """One client, with one session at a time. With a `merger`, its commands share submissions with others."""

    def __init__(self, clients: Clients, number: int, merger: Merger | None) -> None:
        self.clients = clients
        self._merger = merger
        self.rng = clients.world.rngs[f"workload.session.{number}"]
        self._fifo = chance(self.rng, 0.3)
        self._depth = between(self.rng, 1, 6)
        self._session: SessionId | None = None
        self._connection_id = 0
        self._numbers = Numbers()
        self._open: list[Order] = []
        self._copies: list[Copy] = []
        self.later(self._connect)

    # -- what its parts need

    def later(self, what: Callable[[], None]) -> None:
        """Call `what` after a random pause."""
        self.clients.world.after(between(self.rng, 0, _RETRY_US), what)

    def any_node(self) -> Node | None:
        """Return a voter that is up, or None."""
        up = [node for node in self.clients.world.nodes if node.serves]
        if not up:
            return None
        return pick(self.rng, up) if self._merger is None else self._merger.choose(up)

    def submit(self, node: Node, copy: Copy, packed: bytes) -> None:
        """Submit one command to a replica, on a new connection. The opening and the end of a session go alone."""
        self._copies.append(copy)
        if self._merger is not None and copy.calls:
            self._merger.put(node, Member(copy, packed))
            return
        deadline_us = self.clients.world.now_us + self.clients.draw_deadline_us()
        node.put(Submit(copy, self.clients.new_connection_id(), packed, 1, node.mono_us(deadline_us)))

    def lose(self, incarnation: Incarnation) -> None:
        """Report the copies at a replica that died."""
        lost = [copy for copy in self._copies if copy.incarnation == incarnation]
        self._copies = [copy for copy in self._copies if copy.incarnation != incarnation]
        for copy in lost:
            copy.lose()

    # -- the session

    def _goes_on(self) -> bool:
        return self.clients.left > 0 if self._merger is None else self._merger.is_busy

    def _connect(self) -> None:
        if not self._goes_on():
            return
        node = self.any_node()
        if node is None:
            self.later(self._connect)
            return
        session = node.engine.new_session()
        self.submit(
            node,
            Copy(_Opening(self, session), node.incarnation),
            pack_open(self.clients.secret, session, fifo=self._fifo),
        )

    def opened(self, session: SessionId) -> None:
        """Take note that the session is open."""
        self._session = session
        self._connection_id = self.clients.new_connection_id()
        self._numbers = Numbers()
        self.later(self._issue)

    def not_opened(self) -> None:
        """Open another session: this one is not open, or its outcome is unknown."""
        self.later(self._connect)

    def closed(self, session: SessionId) -> None:
        """Take note that the session has ended."""
        if self._session == session:
            self._session = None
            self.later(self._connect)

    def gave_up(self, session: SessionId) -> None:
        """Take note that a command was given up. Nothing after it in a FIFO session can execute any more, so that one
        ends."""
        if not self._fifo or session != self._session:
            return
        self._close(session)

    def _close(self, session: SessionId) -> None:
        """Close a session, also with copies in flight."""
        self.closed(session)
        _Closing(self, session).send()

    # -- commands

    def _issue(self) -> None:
        session, node = self._session, self.any_node()
        if session is None or not self._goes_on():
            return
        if chance(self.rng, _CLOSES):
            self._close(session)
            return
        if node is not None and len(self._open) < self._depth:
            self._begin(session, node)
        self.later(self._issue)

    def _begin(self, session: SessionId, node: Node) -> None:
        if self._merger is not None:
            self._merger.add_command()
        number = self._numbers.take()
        connection_id = self._connection_id if self._fifo else self.clients.new_connection_id()
        call = self.clients.new_call(node, connection_id, pure=self._fifo)
        order = Order(self, session, Stamp(session, number, self._numbers.low_watermark, self._fifo), call)
        self._open.append(order)
        order.send()
        if self._merger is not None:
            self.clients.world.after(between(self.rng, 0, 3 * _RETRY_US), order.repeat)

    def settled(self, order: Order, number: int) -> None:
        """Take note that a command has its outcome."""
        self._open.remove(order)
        if order.session == self._session:
            self._numbers.done(number)


class _Opening:
    """The command that opens a session."""

    def __init__(self, client: SessionClient, session: SessionId) -> None:
        self._client = client
        self._session = session

    def replied(self, data: bytes) -> None:
        """Take note that the session is open."""
        self._client.opened(self._session)

    def failed(self, error: Rejected | Unknown) -> None:
        """Take note that it is not open, or that the outcome is unknown."""
        self._client.not_opened()


class _Closing:
    """The command that ends a session. It is repeated until its outcome is known.

    A command of a FIFO session may wait for one that was given up, and only the end of the session answers it.
    """

    def __init__(self, client: SessionClient, session: SessionId) -> None:
        self._client = client
        self._session = session

    def send(self) -> None:
        """Send it to a replica that is up."""
        node = self._client.any_node()
        if node is None:
            self._client.later(self.send)
        else:
            self._client.submit(node, Copy(self, node.incarnation), pack_end([Ended(self._session, None)]))

    def replied(self, data: bytes) -> None:
        """The session has ended."""

    def failed(self, error: Rejected | Unknown) -> None:
        """Try again, unless the session has ended already."""
        if not (isinstance(error, Rejected) and error.reason == "session_closed"):
            self._client.later(self.send)
