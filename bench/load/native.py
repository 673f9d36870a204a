"""A closed-loop load of SET commands through the native client."""

import time
from collections.abc import Iterator, Sequence
from itertools import cycle
from pathlib import Path

import trio

from epaxos.bench.load.closed_loop import Closed, ClosedLoad, keys
from epaxos.bench.load.values import random_values
from epaxos.client import Client
from epaxos.errors import EpaxosError


async def run_native(sites: Sequence[tuple[Path, str]], load: ClosedLoad) -> Closed:
    """Run a load at these (cluster file, replica) and return its outcome."""
    result = Closed(seconds=load.seconds)
    values = random_values(load.value_bytes)
    drawn = [cycle(keys(number, load)) for number in range(load.clients)]
    first_s, began_s = time.perf_counter() + load.warmup_s, time.thread_time()

    async def write(client: Client, own: Iterator[bytes]) -> None:
        while (sent_s := time.perf_counter()) < first_s + load.seconds:
            try:
                await client.set(next(own), next(values))
            except EpaxosError as error:
                result.errors[type(error).__name__] += 1
                continue
            result.all_answered += 1
            if sent_s >= first_s:
                result.took_us.append(round(1e6 * (time.perf_counter() - sent_s)))

    async def connect(number: int) -> None:
        async with Client(*sites[number % len(sites)]) as client, trio.open_nursery() as writers:
            for _ in range(load.window):
                writers.start_soon(write, client, drawn[number])

    async with trio.open_nursery() as nursery:
        for number in range(load.clients):
            nursery.start_soon(connect, number)
    result.load_us = 1e6 * (time.thread_time() - began_s) / max(1, result.all_answered)
    return result
