"""The writes of a trace that EPaxos would schedule as contended, by a model of its rule (`hot_keys/contention.py`)."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from heapq import merge
from itertools import repeat

from epaxos.bench.load.schedule import Arrival, Kind
from epaxos.protocols.epaxos.hot_keys.contention import OVERLAP_US, RECENT_US


def contended_writes(commands: Mapping[str, Sequence[Arrival]], in_flight_us: float) -> Counter[str]:
    """Return the number of contended writes of each site, whose commands are in order of time.

    A write is contended if another site has lately written one of its keys. That counts only for a while after two
    sites had writes of one key in flight together, each for `in_flight_us`. Sites that take turns do not contend.
    """
    found: Counter[str] = Counter()
    last: dict[bytes, tuple[str, int, float]] = {}  # key -> its last writer, that time, and the last of another site
    overlap_us = -math.inf
    by_site = (zip(repeat(site), own) for site, own in commands.items())
    for site, arrival in merge(*by_site, key=lambda row: row[1].at_us):
        if arrival.kind is Kind.READ:
            continue
        since_us = math.inf
        for key in arrival.keys:
            writer, written_us, other_us = last.get(key, (site, 0, -math.inf))
            if writer != site:
                other_us = written_us
            last[key] = site, arrival.at_us, other_us
            since_us = min(since_us, arrival.at_us - other_us)
        if since_us < in_flight_us:
            overlap_us = arrival.at_us
        found[site] += since_us < RECENT_US and arrival.at_us - overlap_us < OVERLAP_US
    return found
