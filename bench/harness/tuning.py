"""The tuning of a protocol with a leader for the fastest failover, as an operator can write it into `cluster.toml`.

The timeouts follow the measured links in any case. By default a leader may be silent for five of the longest round
trips, and etcd advises at least ten. Tuned, it is two: an election takes two round trips, for PreVote and for the vote,
so a shorter timeout could end before the election does.
"""

from __future__ import annotations

from typing import Final

from epaxos.engine.submission import Limits

TUNING: Final = {"election_round_trips": 2}
"""The table `limits` of a tuned cluster."""
TUNED_LIMITS: Final = Limits.of(**TUNING)
TUNING_WORDS: Final = ", ".join(f"limits.{name} = {value}" for name, value in TUNING.items())


def tuned(protocol: str) -> str:
    """Return the name that a tuned protocol has in tables."""
    return f"{protocol}-tuned"
