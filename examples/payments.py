"""An event-sourced ledger on bytes, with request ids, expected versions, and receipts that one site sends."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

import epaxos

Event = dict[str, Any]
REMEMBERED = 1_000  # a request may be repeated until its account has had this many further payments


class StaleVersion(epaxos.Refused):
    """The account has changed since the client has read it."""


def booked(amount: int, version: int) -> int:
    """Return what a payment adds to its account, under this version of the ledger."""
    return amount


class Ledger(epaxos.VersionedMachine):
    """Decides on each payment. Its result is the event. The key of every command is its account."""

    machine_version = 1

    def __init__(self) -> None:
        self.recent: dict[str, list[Event]] = {}
        self.unsent: dict[str, list[Event]] = {}

    def last(self, account: str) -> Event:
        return self.recent[account][-1] if account in self.recent else {"version": 0, "balance": 0}

    def apply(self, command: bytes) -> bytes:
        try:
            words = json.loads(command)
        except ValueError, RecursionError:
            words = None
        match words:
            case ["pay", str(account), int(amount), str(request), int() | None as expected, str(site)]:
                return json.dumps(self.pay(account, amount, request, expected, site), sort_keys=True).encode()
            case ["sent", str(account), int(version)]:
                if left := [each for each in self.unsent.pop(account, []) if each["version"] != version]:
                    self.unsent[account] = left
                return b""
        raise epaxos.Refused("expected `pay` or `sent`")

    def pay(self, account: str, amount: int, request: str, expected: int | None, site: str) -> Event:
        recent, last = self.recent.get(account, []), self.last(account)
        for event in recent:
            if event["request"] == request:
                if event["asked"] != [amount, expected]:
                    raise epaxos.Refused("this request id is that of another payment")
                return event  # a repeat gets the first result, and changes nothing
        if expected not in (None, last["version"]):
            raise StaleVersion(f"the account is at version {last['version']}")
        asked = [amount, expected]
        amount = booked(amount, self.version_in_force)
        if abs(amount) > 10**9 or last["balance"] + amount < 0:
            raise epaxos.Refused("the account would be overdrawn, or the amount is too large")
        event = {"account": account, "version": last["version"] + 1, "request": request, "site": site}
        event |= {"asked": asked, "amount": amount, "balance": last["balance"] + amount}
        self.recent[account] = [*recent[-REMEMBERED:], event]
        self.unsent.setdefault(account, []).append(event)
        return event

    def save(self) -> Iterable[bytes]:
        return [json.dumps([self.recent, self.unsent], sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.recent, self.unsent = json.loads(b"".join(chunks))


async def pay(replica: epaxos.Replica, account: str, amount: int, request: str, expected: int | None = None) -> Event:
    command = json.dumps(["pay", account, amount, request, expected, replica.name]).encode()
    event: Event = json.loads(await replica.propose(command, writes=[account.encode()], retry_s=30))
    return event


async def send_receipts(replica: epaxos.Replica[Ledger], send: Callable[[Event], Awaitable[None]]) -> None:
    """Send the receipt of each payment that this site has taken, at least once."""

    def due(ledger: Ledger) -> list[Event]:
        return [each for events in ledger.unsent.values() for each in events if each["site"] == replica.name]

    while True:
        with suppress(epaxos.Rejected, epaxos.Unknown, OSError):  # the receipt stays due
            for event in await replica.read(due, stale=True):
                await send(event)
                command = json.dumps(["sent", event["account"], event["version"]]).encode()
                await replica.propose(command, writes=[event["account"].encode()], retry_s=3600)
        await asyncio.sleep(0.1)
