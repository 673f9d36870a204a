"""The measurements behind the published figures."""

from __future__ import annotations

from typing import Final, NamedTuple


class Part(NamedTuple):
    """One measurement."""

    is_real: bool
    """True if it needs an idle machine. A virtual one gives the same result on any."""
    command: str
    """The arguments of `epaxos bench`. The tutorial has none."""
    trial: str = ""
    """Further arguments that make it small."""


_FIVE: Final = "compare --protocols all --leaders best --conflicts 0,25 --reads 50 --rate 2 --seconds 7 --seeds 3"
_VIRTUAL: Final = "compare --backend virtual --leaders best"
_SMALL: Final = "--protocols epaxos,raft --clients 1 --rate 4 --seconds 6 --seeds 2"
_TINY: Final = "--clients 1 --seconds 1 --seeds 1"
_HOT: Final = "--rate 3 --seconds 1 --seeds 1"

PARTS: Final = {
    "latency": Part(True, f"{_FIVE} --etcd", _SMALL),
    "failover": Part(True, "failover --rate 40", "--rate 5"),
    "throughput": Part(True, "throughput --seconds 1", "--clients 1,8 --seconds 0.3"),
    "peers": Part(
        True,
        "peers --systems epaxos,etcd --replicas 3 --seconds 1.5"
        " --loads lone,clients,pipelined,hot,get-lone,get-clients,get,1kb,propose,propose-many",
        "--runs 1 --seconds 1 --loads lone,clients,pipelined,get",
    ),
    "tutorial": Part(True, ""),
    "load": Part(True, "compare --leaders best --conflicts 2 --rates 2,5,20,60 --seconds 2 --seeds 3", _TINY),
    "growth": Part(True, "growth --commands 6000000", "--commands 1"),
    "protocols": Part(False, f"{_FIVE} --backend virtual", _SMALL),
    "leaders": Part(False, "compare --backend virtual --conflicts 0 --seconds 3 --seeds 3", _SMALL),
    "conflicts": Part(False, f"{_VIRTUAL} --conflicts 0,2,10,25,50,100 --seconds 4 --seeds 3", _TINY),
    "ycsb": Part(False, f"{_VIRTUAL} --workload all --seconds 8 --seeds 3", _TINY),
    "thirteen": Part(False, f"{_VIRTUAL} --matrix gcp13 --conflicts 0 --rate 0.5 --seconds 6 --seeds 3", _TINY),
    "hot": Part(False, "contention --seeds 5 --systems epaxos,raft", _HOT),
    "hot-sites": Part(
        False,
        "contention --rate 25 --systems epaxos,raft"
        " --matrix epaxos5 --matrix gcp5 --matrix tempo5 --matrix gryff5:3 --matrix gcp13:7",
        _HOT,
    ),
    "hot-faults": Part(
        False,
        "contention --loads hot,one-site,in-turn,death,freeze,slow-disk,skew,jump --rate 25",
        _HOT,
    ),
}
GROUPS: Final = {
    "real": [name for name, part in PARTS.items() if part.is_real],
    "virtual": [name for name, part in PARTS.items() if not part.is_real],
    "bench": ["latency", "failover", "throughput"],
}
"""`bench` has the commands of `make bench`."""
