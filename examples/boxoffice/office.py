"""The state of a box office, and its rules. Each site runs it: `epaxos run office:BoxOffice CA --data CA`."""

from dataclasses import dataclass
from datetime import datetime, timedelta

import epaxos

HOLD = timedelta(minutes=10)


class Unavailable(Exception):
    """Another guest has the seat, or this guest does not hold it."""


@dataclass(frozen=True)
class Booking:
    seat: str
    guest: str
    held_until: datetime | None  # None once the seat is sold


class BoxOffice(epaxos.Replicated):
    def __init__(self) -> None:
        self.bookings: dict[str, Booking] = {}

    @epaxos.reads
    def booking(self, seat: str) -> Booking | None:
        found = self.bookings.get(seat)
        has_expired = found and found.held_until and found.held_until <= epaxos.now()
        return None if has_expired else found

    @epaxos.writes
    def hold(self, seat: str, guest: str) -> Booking:
        booking = self.booking(seat) or Booking(seat, guest, epaxos.now() + HOLD)
        if booking.guest != guest:
            raise Unavailable(f"another guest has {seat}")
        self.bookings[seat] = booking
        return booking

    @epaxos.writes
    def buy(self, seat: str, guest: str) -> Booking:
        booking = self.booking(seat)
        if booking is None or booking.guest != guest:
            raise Unavailable(f"{guest} does not hold {seat}")
        self.bookings[seat] = Booking(seat, guest, None)
        return self.bookings[seat]
