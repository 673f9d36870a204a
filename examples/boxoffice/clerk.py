"""Charges the orders, and ends the holds: `SITE=CA PROVIDER=http://localhost:8000 python clerk.py`."""

import json
import os
import urllib.request
from collections.abc import Callable

from office import BoxOffice

import epaxos


def charge(order_id: str) -> bool:
    """Return False if the provider declines. It charges once for each key."""
    url = f"{os.environ['PROVIDER']}/charges"
    request = urllib.request.Request(url, headers={"Idempotency-Key": order_id}, method="POST")
    with urllib.request.urlopen(request, timeout=5) as response:
        return bool(json.load(response)["paid"])


def run(office: BoxOffice, charge: Callable[[str], bool]) -> None:
    """Do the tasks until the block of `office` ends."""

    def do(task: str, item: tuple[str, str], attempt: int) -> None:
        match item:
            case "charge", order_id:
                office.settle(order_id, charge(order_id))
            case "expire", order_id:
                office.expire(order_id)
            case _:
                raise ValueError(f"this clerk does not know {item}")  # the task stays, for a newer clerk

    epaxos.work(office.tasks, do, lease_s=10)


if __name__ == "__main__":
    with epaxos.connect(BoxOffice, "cluster.toml", near=os.environ["SITE"]) as office:
        run(office, charge)
