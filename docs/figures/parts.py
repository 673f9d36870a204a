"""The measurements behind the published figures."""

import os
import shlex
from typing import Final, NamedTuple

from epaxos.bench.catalog import EXPERIMENTS
from epaxos.bench.harness.options import DEFAULT_MATRIX
from epaxos.topology import load


class Part(NamedTuple):
    """One measurement."""

    is_real: bool
    """True if it needs an idle machine. A virtual one gives the same result on any."""
    command: str
    """The arguments of `program`. `{cores}` stands for as many sites as this machine has cores."""
    trial: str = ""
    """Further arguments that make it small."""

    def program(self) -> str:
        """Return the module, with its first argument, that has the experiment."""
        return "epaxos bench" if self.command.split()[0] in EXPERIMENTS else "tests.benchmarks"

    def arguments(self) -> list[str]:
        """Return the command for this machine. A cluster on links needs two sites, and the matrix has only five."""
        sites = load(DEFAULT_MATRIX).sites[: max(2, os.cpu_count() or 0)]
        return shlex.split(self.command.format(cores=",".join(sites)))


_FIVE: Final = "compare --protocols all --leaders best --conflicts 25 --reads 50 --rate 2 --seconds 15 --seeds 3"
_VIRTUAL: Final = "compare --backend virtual --jobs 2 --leaders best --seeds 3"
_PAPER: Final = f"{_VIRTUAL} --protocols classic,epaxos --conflicts 100 --rates 1,2.5 --seconds 4 --matrix sosp13"
_CHECK: Final = "compare --sites {cores} --protocols epaxos --conflicts 2 --rates 100,1000 --seconds 1 --seeds 3"
_SHARED: Final = f"{_VIRTUAL} --conflicts none --zipf 0.99 --reads 50 --rates 10,100 --seconds 2 --connection"
_LOSSY: Final = "--conflicts 2,100 --rate 1.6"
_STALL: Final = "contention --systems epaxos,raft --rate 8 --seconds 6 --seeds 3 --matrix gcp13"
_FEW: Final = "--rates 100,200 --clients 1 --seconds 1"
_SMALL: Final = "--clients 1 --rate 4 --seconds 6 --seeds 2"

PARTS: Final = {
    "latency": Part(True, f"{_FIVE} --etcd", f"--protocols epaxos,raft {_SMALL}"),
    "local": Part(True, "compare --leaders best --workload ycsb-b --local-reads --seconds 15 --seeds 3", _SMALL),
    "load": Part(
        True,
        "compare --leaders best --conflicts 2 --rates 2,10,40,100,400,1000 --seconds 4 --seeds 3 --etcd",
        _FEW,
    ),
    "slow": Part(True, "compare --slow 5 --leaders best --conflicts 2 --rates 40,400,2000 --seconds 4 --seeds 3", _FEW),
    "check-pinned": Part(True, f"{_CHECK} --slow 1", _FEW),
    "check-slow": Part(True, f"{_CHECK} --slow 4", _FEW),
    "loss": Part(True, f"compare --leaders best {_LOSSY} --seconds 25 --seeds 3 --links loss=1%", "--seconds 5"),
    "failover": Part(True, "failover --rate 40 --seconds 8 --seeds 3 --tuned", "--rate 5 --seeds 1"),
    "peers": Part(
        True,
        "peers --systems epaxos,raft,etcd --replicas 3 --runs 5"
        " --loads lone,clients,pipelined,hot,get-lone,get,1kb,propose",
        "--runs 1 --seconds 1 --loads lone,clients,pipelined,get",
    ),
    "embedded": Part(
        True, "peers --systems paths,pysyncobj --replicas 3 --runs 3 --loads lone,callers", "--runs 1 --seconds 1"
    ),
    "growth": Part(True, "growth --commands 6000000", "--commands 1"),
    "placements": Part(False, "placements --jobs 2 --matrix gcp13", "--count 1 --rate 10 --seconds 2"),
    "protocols": Part(False, f"{_FIVE} --backend virtual --jobs 2", f"--protocols epaxos,raft {_SMALL}"),
    "leaders": Part(False, "compare --backend virtual --conflicts 0 --seconds 3 --seeds 3", _SMALL),
    "conflicts": Part(
        False,
        f"{_VIRTUAL} --protocols classic,epaxos,raft --conflicts 0,2,10,25,50,100 --seconds 8",
        f"--conflicts 0,25,100 {_SMALL}",
    ),
    "ordered": Part(False, f"{_SHARED} ordered", f"{_SMALL} --rates 4,8"),
    "unordered": Part(False, f"{_SHARED} unordered", f"{_SMALL} --rates 4,8"),
    "ycsb": Part(False, f"{_VIRTUAL} --workload ycsb-a,ycsb-b,ycsb-c --seconds 14", f"--workload ycsb-a {_SMALL}"),
    "checkpoints": Part(False, "checkpoint --embedded --rate 20 --seconds 120", "--seconds 12"),
    "leases": Part(
        False, "compare --backend virtual --leaders best --workload ycsb-b --local-reads --seconds 30 --seeds 3", _SMALL
    ),
    "disks": Part(False, f"{_VIRTUAL} --conflicts 25 --disks 0.5,2,2+200/1000 --seconds 32", _SMALL),
    "thirteen": Part(
        False, f"{_VIRTUAL} --matrix gcp13 --conflicts 0 --rate 0.5 --seconds 12", "--clients 1 --seconds 1"
    ),
    "hot": Part(
        False,
        "contention --jobs 2 --loads hot,zipf --rate 25 --seconds 15 --seeds 3"
        " --matrix gryff5:3 --matrix tempo5 --matrix gcp13:7",
        "--rate 3 --seconds 1 --seeds 1",
    ),
    "first": Part(
        False, "contention --loads rare,new --systems epaxos,raft --rate 20 --seconds 10 --seeds 3", "--seeds 1"
    ),
    "onset": Part(False, f"{_STALL} --sites SG,SC,JP,TW,OR --loads half,onset", "--seeds 1"),
    "central": Part(False, f"{_STALL} --sites SG,AU,UK,IN,BE,TW,DE --loads half,death", "--seconds 2 --seeds 1"),
    "faults": Part(
        False,
        "contention --jobs 2 --loads half,death,freeze,slow-disk --each-victim --systems epaxos,raft,raft-tuned"
        " --rate 25 --seconds 3 --seeds 5",
        "--rate 5 --seconds 2 --seeds 1",
    ),
    "paper3": Part(False, f"{_PAPER} --sites CA,VA,EU", f"{_SMALL} --rates 4"),
    "paper5": Part(False, _PAPER, f"{_SMALL} --rates 4"),
    "links": Part(
        False,
        f"{_VIRTUAL} {_LOSSY} --seconds 8 --links loss=0.1% --links loss=1% --links jitter=20ms --links 'CA-VA cut'",
        _SMALL,
    ),
    "burst": Part(
        False,
        f"{_VIRTUAL} --sites CA,VA,IR --conflicts 2 --seconds 20 --value-bytes 10000 --burst 8 --links rate=10mbit",
        _SMALL,
    ),
}
OPTIONAL: Final = {"loss"}
"""The parts without which the pages can be written. Their figure then says how to measure them."""
GROUPS: Final = {
    "real": [name for name, part in PARTS.items() if part.is_real],
    "virtual": [name for name, part in PARTS.items() if not part.is_real],
}
