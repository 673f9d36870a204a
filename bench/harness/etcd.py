"""Cells of a real etcd, with members in the regions of a lab. They show whether our Raft is a fair baseline."""

import http.client
import json
import shutil
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from itertools import combinations
from pathlib import Path
from typing import Any, Final

import trio

from epaxos.bench.harness.cell import CellError, Loaded, lab_links
from epaxos.bench.harness.cluster import LAB_PORTS, connected_socket
from epaxos.bench.harness.contenders import Programs, programs
from epaxos.topology.lab import Lab

NAME: Final = "etcd"


def missing(lab: Lab | None) -> str | None:
    """Return why etcd cannot run, or None if it can."""
    if lab is None:
        return "it needs --backend netem or tun, and root"
    return None if shutil.which(NAME) else "install it: apt-get install etcd-server"


class Members:
    """Running members, as a `cell.Target`."""

    def __init__(self, lab: Lab, sites: Sequence[str], started: Programs, leader: str) -> None:
        self._lab, self._sites, self._started, self._leader = lab, sites, started, leader

    def socket_to(self, name: str, origin: str | None = None) -> socket.socket:
        """Connect to a member from a region, by default its own. Raises OSError."""
        return connected_socket(self._lab.state.address(name), LAB_PORTS[1], self._lab.socket_in(origin or name))

    def pid(self, name: str) -> int:
        """Return the process id of a member."""
        return self._started.pids[self._sites.index(name)]

    def check(self) -> None:
        """Raise ClusterError if a member has ended."""
        self._started.check()

    def version(self) -> str:
        """Return the release of etcd."""
        return str(self._call(self._leader, "status")["version"])

    def place_leader(self) -> bool:
        """True if all members follow the chosen leader. Otherwise ask the present one to hand over."""
        statuses = {site: self._call(site, "status") for site in self._sites}
        wanted = statuses[self._leader]["header"]["member_id"]
        for site, status in statuses.items():
            if status.get("leader") == status["header"]["member_id"] != wanted:
                self._call(site, "transfer-leadership", targetID=wanted)
        return all(status.get("leader") == wanted for status in statuses.values())

    async def await_leader(self) -> None:
        """Return when all members follow the chosen leader. Raises ClusterError."""
        await self._started.wait(self.place_leader)

    async def was_deposed(self, loaded: Loaded) -> bool:
        """True if another member has taken over. Raises CellError unless commands have failed too.

        Such a run is in no finding. It is the far end of a curve, and must not cost the points before it.
        """
        if await trio.to_thread.run_sync(self.place_leader):
            return False
        if not any(tally.failed for tally in loaded.tallies.values()):
            raise CellError("the leader of etcd changed during the measurement: lower --rate")
        return True

    def _call(self, site: str, method: str, **fields: str) -> Any:
        with closing(http.client.HTTPConnection(self._lab.state.address(site))) as connection:
            connection.sock = self.socket_to(site)
            connection.request("POST", f"/v3/maintenance/{method}", json.dumps(fields))
            reply = connection.getresponse()
            if reply.status != http.client.OK:
                raise ConnectionError(f"etcd at {site} answers {method} with {reply.status} {reply.reason}")
            return json.load(reply)


@asynccontextmanager
async def members(lab: Lab, sites: Sequence[str], leader: str, directory: Path) -> AsyncIterator[Members]:
    """Run etcd at these sites while the block lasts. Raises ClusterError, and CellError for wrong links."""
    links_us = await trio.to_thread.run_sync(lab_links, lab)
    election_ms = max([1_000, *(10 * links_us[a][b] // 1_000 for a, b in combinations(sites, 2))])
    peers, clients = ({site: f"http://{lab.state.address(site)}:{port}" for site in sites} for port in LAB_PORTS)
    async with programs(directory) as started:
        for site in sites:
            args = ["env", "NO_PROXY=*", NAME, "--name", site, "--data-dir", str(directory / site)]
            args += ["--listen-peer-urls", peers[site], "--initial-advertise-peer-urls", peers[site]]
            args += ["--listen-client-urls", clients[site], "--advertise-client-urls", clients[site]]
            args += ["--initial-cluster", ",".join(map("=".join, peers.items()))]
            started.start(lab.command_in(site, [*args, "--election-timeout", str(election_ms)]))
        running = Members(lab, sites, started, leader)
        await running.await_leader()
        yield running
