"""Variants of protocols that an operator can write into `cluster.toml`: classic EPaxos, and the fastest failover.

A leader's timeouts follow the measured links in any case. By default it may be silent for five of the longest round
trips, and etcd advises at least ten. Tuned, it is two: an election takes two round trips, for PreVote and for the vote,
so a shorter timeout could end before the election does.
"""

from typing import Final

from epaxos.engine.submission import Limits
from epaxos.protocols.registry import EPAXOS, ProtocolSpec, chosen, spec_of

CLASSIC: Final = "classic"
ABOUT_CLASSIC: Final = (
    f"`{CLASSIC}` is EPaxos without scheduled batches. It differs from the published protocol, most of all with three"
    ' voters: see "Compared with the paper" in the manual\'s Results.'
)
CLASSIC_LIMITS: Final = {"hold_ms": 0}

TUNING: Final = {"election_round_trips": 2}
"""The table `limits` of a tuned cluster."""
TUNED_LIMITS: Final = Limits.of(**TUNING)
TUNING_WORDS: Final = ", ".join(f"limits.{name} = {value}" for name, value in TUNING.items())


def with_classic(text: str) -> tuple[str, ...]:
    """Return the systems in a list with commas: protocols, `all` of them, and `classic`. Raises ConfigError."""
    words = [word.strip() for word in text.split(",")]
    return tuple(dict.fromkeys(name for word in words for name in ([word] if word == CLASSIC else chosen(word))))


def system(name: str) -> tuple[ProtocolSpec, dict[str, int]]:
    """Return the protocol of a name of `with_classic`, and its table `limits`. Raises ConfigError."""
    return (EPAXOS, CLASSIC_LIMITS) if name == CLASSIC else (spec_of(name), {})


def tuned(protocol: str) -> str:
    """Return the name that a tuned protocol has in tables."""
    return f"{protocol}-tuned"
