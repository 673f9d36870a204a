"""The command lines of the compose files, and a real HAProxy in front of its replicas."""

import json
import re
import shlex
import shutil
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.e2e.deploy.hosts import COMPOSE, DEPLOY, IN_NAMESPACES, NETEM, OUTSIDE, needs, open_hosts, until
from tests.support.processes import GRYFF5, in_machine

pytestmark = IN_NAMESPACES

NAMES = ("ca", "va", "ir")


def ask(connection: socket.socket, command: bytes) -> bytes:
    connection.sendall(command + b"\r\n")
    with connection.makefile("rb") as replies:
        first = replies.readline()
        return (replies.readline() if re.match(rb"\$\d", first) else first).strip()


def test_a_health_check_judges_only_its_own_replica(tmp_path: Path) -> None:
    def passing() -> list[str]:
        checks = {name: COMPOSE[name]["healthcheck"]["test"][1:] for name in NAMES}
        return [name for name, words in checks.items() if hosts.start(name, *words).wait() == 0]

    shutil.copy(DEPLOY / "compose" / "cluster.toml", tmp_path)
    with open_hosts(tmp_path, *NAMES) as hosts:
        _, va, ir = (hosts.start(name, "epaxos", *COMPOSE[name]["command"]) for name in NAMES)
        until(lambda: passing() == [*NAMES])
        until(lambda: (json.loads(hosts.get("ca", 9400, "/status")[1])["peers"]["IR"]["rtt_us"] or 0) >= 150_000)
        ir.kill()
        hosts.run("ca", "sh", "-c", "epaxos set k v --at CA && ! epaxos health --at CA")
        assert passing() == ["ca", "va"]
        va.kill()
        until(lambda: not passing())


@needs("haproxy")
def test_haproxy_moves_clients_off_a_partitioned_replica(tmp_path: Path) -> None:
    def through_proxy(command: bytes) -> bytes:
        with hosts.connect(OUTSIDE, 6380) as connection:
            return ask(connection, command)

    shutil.copy(DEPLOY / "compose" / "cluster.toml", tmp_path)
    shutil.copy(DEPLOY / "haproxy.cfg", tmp_path)
    with open_hosts(tmp_path, *NAMES) as hosts:
        for name in NAMES:
            hosts.start(name, "epaxos", *COMPOSE[name]["command"])
        hosts.wait_ready()
        hosts.run(OUTSIDE, "haproxy", "-c", "-dW", "-f", "haproxy.cfg")
        hosts.publish("ca", "va")  # the proxy starts although a name has no address
        hosts.start(OUTSIDE, "haproxy", "-db", "-f", "haproxy.cfg")
        until(lambda: b'"name": "CA"' in through_proxy(b"EPAXOS STATUS"))
        cut = [f"blackhole {hosts.addresses[name]}" for name in ("va", "ir")]
        with hosts.connect(OUTSIDE, 6380) as client:
            assert ask(client, b"INCR n") == b":1"
            hosts.ip("ca", *(f"route add {route}" for route in cut))
            with suppress(ConnectionResetError):
                assert client.recv(1) == b""
        assert hosts.get("ca", 9400, "/livez")[0] == 200
        assert "no quorum" in hosts.get("ca", 9400, "/readyz")[1]
        assert through_proxy(b"INCR n") == b":2"
        hosts.ip("ca", *(f"route delete {route}" for route in cut))
        until(lambda: b'"name": "CA"' in through_proxy(b"EPAXOS STATUS"))
        assert through_proxy(b"INCR n") == b":3"


def address(name: str) -> str:
    return NETEM[f"{name}-region"]["networks"]["default"]["ipv4_address"]


def test_the_delays_are_those_of_the_matrix() -> None:
    for name in NAMES:
        delays_us = {address(peer): GRYFF5.one_way_us(name.upper(), peer.upper()) for peer in NAMES if peer != name}
        assert NETEM[f"{name}-region"]["command"] == [f"{to}={us / 1000:g}ms" for to, us in delays_us.items()]


def test_a_region_that_cannot_delay_packets_says_what_to_do(tmp_path: Path) -> None:
    script, *links = NETEM["kernel-has-netem"]["entrypoint"]
    with open_hosts(tmp_path, "ca") as hosts:  # a host lacks NET_ADMIN, so `tc` fails on any kernel
        process = hosts.start("ca", str(DEPLOY / "compose" / script), *links, stderr=subprocess.PIPE)
        assert "sch_netem" in process.communicate()[1] and process.returncode == 1


@needs("linux.uml")
def test_netem_delays_the_packets_for_each_peer_and_no_others() -> None:
    pings = {address("va"): 1, address("ir"): 2, "172.28.74.1": 4}
    lines = [
        *(f"insmod /usr/lib/uml/modules/$(uname -r)/kernel/net/sched/{name}.ko" for name in ("sch_prio", "cls_u32")),
        "ip netns add far; ip link add name eth0 up type veth peer name eth0 netns far; ip -n far link set eth0 up",
        f"ip address add {address('ca')}/24 dev eth0",
        shlex.join([str(DEPLOY / "compose" / "delay.sh"), *NETEM["ca-region"]["command"]]),
        *(f"ip -n far address add {to}/24 dev eth0; ping -q -i 0.2 -c {count} {to}" for to, count in pings.items()),
        "tc -s qdisc show dev eth0",
    ]
    said = in_machine("sh", "-ec", "\n".join(lines)).stdout
    assert dict(re.findall(r"delay (\S+).*\n Sent \d+ bytes (\d+) pkt", said)) == {"36ms": "1", "75.5ms": "2"}
