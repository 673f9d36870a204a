"""The state of a box office, and its rules. Each site runs it: `epaxos run office:BoxOffice CA --data CA`."""

from dataclasses import dataclass, replace

import epaxos

HOLD_S = 600


class Unavailable(Exception):
    """Another guest has the seat, or this guest does not hold it."""


@dataclass(frozen=True)
class Order:
    id: str
    guest: str
    seat: str
    status: str  # held, then expired or paying, then sold or declined


class BoxOffice(epaxos.Replicated):
    def __init__(self) -> None:
        self.orders: dict[str, Order] = {}
        self.latest: dict[str, str] = {}  # seat -> the id of its latest order
        self.tasks = epaxos.ReplicatedTasks()

    @epaxos.reads
    def is_free(self, seat: str) -> bool:
        return seat not in self.latest or self.orders[self.latest[seat]].status in ("expired", "declined")

    @epaxos.writes(once=("guest", "key"), keep_s=3600)
    def hold(self, seat: str, guest: str, key: str | None) -> Order:
        if not self.is_free(seat):
            raise Unavailable(f"{seat} is taken")
        order = Order(str(epaxos.uuid()), guest, seat, "held")
        self.tasks.put(("expire", order.id), delay_s=HOLD_S)  # before the changes, since it may raise
        self.orders[order.id] = order
        self.latest[seat] = order.id
        return order

    @epaxos.writes(once=("guest", "key"), keep_s=3600)
    def buy(self, seat: str, guest: str, key: str | None) -> Order:
        order = self.orders.get(self.latest.get(seat, ""))
        if order is None or (order.guest, order.status) != (guest, "held"):
            raise Unavailable(f"{guest} does not hold {seat}")
        self.tasks.put(("charge", order.id))
        return self._move(order.id, "held", "paying")

    @epaxos.writes
    def expire(self, order_id: str) -> Order:
        return self._move(order_id, "held", "expired")

    @epaxos.writes
    def settle(self, order_id: str, is_paid: bool) -> Order:
        return self._move(order_id, "paying", "sold" if is_paid else "declined")

    def _move(self, order_id: str, before: str, after: str) -> Order:
        if self.orders[order_id].status == before:  # a task may run twice, and a timer after the sale
            self.orders[order_id] = replace(self.orders[order_id], status=after)
        return self.orders[order_id]
